"""Schedules garbage collection while `Worker.run` runs.

Python collects after a number of allocations, whatever their size. That suits neither a busy
worker, where it repeatedly scans thousands of active runs, nor a quiet one, where a few objects in
a cycle can hold much memory or a socket for hours. The worker therefore raises that number, and
collects after attempts have ended, as often as a small share of its CPU time allows.
"""

import contextlib
import gc
import threading
import time
from collections.abc import Iterator

lazy from tocsin._platform.process import resident_bytes

# The interpreter's default thresholds.
GC_DEFAULT = (2000, 10, 10)
# The raised threshold: Python collects when allocations exceed deallocations by this many objects.
GC_ALLOCATIONS = 50_000

CPU_SHARE = 0.005  # for collections of young objects, and again for full ones
CPU_SHARE_GROWING = 0.2  # applies once memory has grown by GROWTH since the last full collection
GROWTH = 1.25
# A collection stops every thread. One that takes longer than this is repeated only for growth.
PAUSE_S_MAX = 0.25
TICK_S = 0.05
# A full collection waits this long for a tick in which no attempt ends. Its pause would otherwise
# delay a burst of runs, and send the prefetched ones back.
BURST_S = 5.0


class _Generation:
    """The cost of collecting one generation, and whether attempts have ended since."""

    def __init__(self, number: int) -> None:
        self.is_wanted = False
        self.cost_s = 0.0
        self._number = number
        self._time = 0.0

    def collect_within(self, cpu_share: float) -> bool:
        if not self.is_wanted or time.monotonic() < self._time + self.cost_s / cpu_share:
            return False
        self.is_wanted, began = False, time.thread_time()
        if gc.isenabled() and gc.get_threshold()[0]:
            gc.collect(self._number)
        self.cost_s, self._time = time.thread_time() - began, time.monotonic()
        return True


class Collector:
    """Collects on its own thread, so that a finalizer that blocks does not delay heartbeats."""

    def __init__(self) -> None:
        self._ended = threading.Event()

    def attempts_ended(self) -> None:
        if not self._ended.is_set():
            self._ended.set()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Collects inside the block. A threshold that the program has set is kept."""
        before, closed = gc.get_threshold(), threading.Event()
        threading.Thread(target=self._serve, args=[closed], name="tocsin-gc", daemon=True).start()
        if is_default := before == GC_DEFAULT:
            gc.set_threshold(GC_ALLOCATIONS, *before[1:])
        try:
            yield
        finally:
            closed.set()
            self._ended.set()
            if is_default:
                gc.set_threshold(*before)

    def _serve(self, closed: threading.Event) -> None:
        young, full, settled_bytes = _Generation(1), _Generation(2), resident_bytes()
        burst_time: float | None = None  # since when attempts have ended in every tick
        while not closed.is_set():
            if self._ended.wait(1.0 if young.is_wanted or full.is_wanted else None):
                self._ended.clear()
                young.is_wanted = full.is_wanted = True
            if closed.wait(TICK_S):  # lets the attempt's thread drop its references first
                return
            has_grown = resident_bytes() > settled_bytes * GROWTH
            share = CPU_SHARE_GROWING if has_grown else CPU_SHARE
            young.collect_within(share)
            now = time.monotonic()
            burst_time = (burst_time or now) if self._ended.is_set() else None
            if burst_time and now < burst_time + BURST_S and not has_grown:
                continue
            if (has_grown or full.cost_s <= PAUSE_S_MAX) and full.collect_within(share):
                settled_bytes = resident_bytes()
