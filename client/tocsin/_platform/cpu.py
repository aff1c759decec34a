"""How much processor time this process has used, and has waited for."""

from __future__ import annotations

import time
from pathlib import Path


def used_s() -> float:
    """Total CPU time of all threads."""
    return time.process_time()


def runnable_s() -> float:
    """Total time that the calling thread has waited on a run queue; 0 if the kernel omits it."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        return 0.0
