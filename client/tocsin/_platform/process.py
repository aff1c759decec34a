"""Finding and adopting processes. Without Linux's subreaper and /proc, this falls back to `ps`."""

import contextlib
import ctypes
import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import NamedTuple

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37

MAXRSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024


class Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int
    name: str


def adopt_orphans() -> bool:
    """Makes orphaned descendants children of this process. Returns False if unsupported."""
    return _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def inherits_orphans() -> bool:
    """Whether this process is PID 1 or a subreaper."""
    flag = ctypes.c_int()
    _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.addressof(flag))
    return os.getpid() == 1 or bool(flag.value)


def end_with_parent(parent_pid: int) -> None:
    """Kills this process if its parent has ended and, on Linux, as soon as it does."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:
        os.kill(os.getpid(), signal.SIGKILL)


def _prctl(option: int, value: int) -> bool:
    try:
        return bool(ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) == 0)
    except AttributeError, OSError, TypeError:
        return False


def resident_bytes() -> int:
    """This process's resident memory. Without /proc, its peak."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(256).split()[1]) * mmap.PAGESIZE
    except OSError:
        import resource  # noqa: PLC0415 - Windows has no such module

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * MAXRSS_UNIT_BYTES


def processes() -> list[Process]:
    """All visible processes, except zombies."""
    return list(_from_proc() if os.access("/proc/self/stat", os.R_OK) else _from_ps())


def _from_proc() -> Iterator[Process]:
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
                head, _, rest = file.read(4096).rpartition(b")")
        except OSError:
            continue
        fields = rest.split()
        # A process whose main thread has exited shows as a zombie with several threads.
        if fields and (fields[0] != b"Z" or int(fields[17]) > 1):
            parent, group, session = map(int, fields[1:4])
            name = head.partition(b"(")[2].decode(errors="replace")
            yield Process(int(pid), parent, group, session, name)


def _from_ps() -> Iterator[Process]:
    command = ["/bin/ps", "-A", "-opid=", "-oppid=", "-opgid=", "-ostat=", "-oucomm="]
    listing = subprocess.run(command, capture_output=True, check=True).stdout
    for line in listing.decode(errors="replace").splitlines():
        with contextlib.suppress(OSError, ValueError):
            pid, parent, group, state, name = line.split(maxsplit=4)
            if not state.startswith("Z"):
                yield Process(int(pid), int(parent), int(group), os.getsid(int(pid)), name.strip())
