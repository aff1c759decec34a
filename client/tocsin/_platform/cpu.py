"""How much processor time a process has used, and has waited for."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator


def used_s() -> float:
    """Total CPU time of all threads."""
    return time.process_time()


def thread_used_s() -> float:
    """CPU time of the calling thread."""
    return time.thread_time()


def ticks_of(pid: int) -> int:
    """CPU time of another process, in the kernel's ticks. It is 0 without /proc."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            return sum(map(int, file.read(4096).rpartition(b")")[2].split()[11:13]))
    except OSError:
        return 0


@contextlib.contextmanager
def runnable_clock() -> Iterator[Callable[[], float]]:
    """Reads the total time that the calling thread has waited on a run queue, in seconds.

    The time is 0 if the kernel omits it. The file stays open, since opening it costs the most.
    """

    def read() -> float:
        try:
            return int(os.pread(descriptor, 128, 0).split()[1]) / 1e9
        except OSError, IndexError, ValueError:
            return 0.0

    try:
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
    except OSError:
        yield lambda: 0.0
        return
    try:
        yield read
    finally:
        os.close(descriptor)
