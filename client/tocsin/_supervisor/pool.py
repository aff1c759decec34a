"""Starts monitor processes on demand, and keeps idle ones for the next attempt."""

import atexit
import contextlib
import contextvars
import os
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from pathlib import Path

from tocsin._platform.process import inherits_orphans

IDLE_MAX_S = 60.0  # checked whenever an attempt ends

_ROOT = str(Path(__file__).absolute().parents[2])
_BOOTSTRAP = (
    "import sys; sys.path.append(sys.argv[1]); from tocsin._supervisor.monitor import main; main()"
)


def is_monitor(arguments: object) -> bool:
    """Whether these are the `Popen.args` of a monitor."""
    return isinstance(arguments, list) and _BOOTSTRAP in arguments


class Monitor:
    """The worker's handle on a monitor process."""

    def __init__(self) -> None:
        self.idle_since = 0.0
        self.socket, theirs = socket.socketpair()
        self.socket.setblocking(True)  # whatever the program's default timeout is
        _sockets.add(self.socket)
        try:
            self.process = subprocess.Popen(
                [sys.executable, "-SP", "-Xutf8", "-c", _BOOTSTRAP, _ROOT],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
            threading.Thread(target=self.process.wait, name="monitor-reaper", daemon=True).start()
        except BaseException:
            self.close()
            raise
        finally:
            theirs.close()

    def close(self) -> None:
        """The monitor kills an unfinished attempt, and exits after its last descendant."""
        self.socket.close()
        _sockets.discard(self.socket)


_sockets: set[socket.socket] = set()
_idle: deque[Monitor] = deque()  # oldest first; each operation is atomic


def acquire() -> Monitor:
    with contextlib.suppress(IndexError):
        while (monitor := _idle.pop()).process.returncode is not None:
            monitor.close()
        return monitor
    return contextvars.Context().run(Monitor)  # it is not a subprocess of the current attempt


def release(monitor: Monitor) -> None:
    """Takes back a monitor that has no descendants."""
    monitor.idle_since = now = time.monotonic()
    _idle.append(monitor)
    with contextlib.suppress(IndexError):
        while now - _idle[0].idle_since > IDLE_MAX_S:
            _idle.popleft().close()


def reap_orphans() -> None:
    """Reaps every child from now on, if this process is PID 1 or a subreaper.

    Only for programs that do not need the exit status of any child.
    """

    def reap() -> None:
        while True:
            try:
                os.wait()
            except ChildProcessError:
                time.sleep(1)

    if inherits_orphans():
        threading.Thread(target=reap, name="orphan-reaper", daemon=True).start()


@atexit.register
def close_all() -> None:
    _idle.clear()
    while _sockets:
        _sockets.pop().close()


if hasattr(os, "register_at_fork"):
    # A forked child that kept the sockets open would hide the worker's death from its monitors.
    os.register_at_fork(after_in_child=close_all)
