"""Decides how many runs a worker holds beyond its slots, and for how long. Reads no clock."""

import math
from collections.abc import Collection, Sequence

from tocsin.worker._attempts._assigned import Assigned
from tocsin.worker._attempts._reports import Ended
from tocsin.worker._lease import Lease

AHEAD = 0.02  # seconds of work to hold; a handler that takes longer is not prefetched
RUNS_MAX = 100
ATTEMPTS_MIN = 3  # that a handler must allow, as the leader requires of a job
OVERRUN = 0.04  # prefetched runs go back once an attempt has run, or one of them waited, this long
WEIGHT = 1 / 8  # of the newest attempt in an average


class Prefetch:
    """Measures how long attempts keep their slots. All sessions of a worker share it.

    Attributes:
        handlers: those of `prefetchable` whose recent attempts were short.
    """

    def __init__(self, slots: int, prefetchable: Collection[str]) -> None:
        self.handlers: set[str] = set()
        self._prefetchable = frozenset(prefetchable)
        self._slots = slots
        self._averages: dict[str, float] = {}  # seconds by handler
        self._average = 0.0  # of all attempts of `handlers`
        self._running: dict[Lease, str] = {}  # the handler of each attempt, oldest first

    def started(self, runs: Sequence[Assigned]) -> None:
        self._running.update((lease, new.handlers[index]) for lease, new, _, index in runs)

    def ended(self, ends: Sequence[Ended], now: float) -> None:
        for lease, _ in ends:
            handler = self._running.pop(lease)
            took = min(now - (lease.started or now), 1.0)  # so that one outlier is soon forgotten
            average = self._averages.get(handler, took)
            self._averages[handler] = average = average + WEIGHT * (took - average)
            if average > AHEAD or handler not in self._prefetchable:
                self.handlers.discard(handler)
            else:
                self.handlers.add(handler)
                self._average += WEIGHT * (took - self._average) if self._average else took

    def overrun_time(self) -> float:
        """When the oldest running attempt overruns."""
        oldest = next(iter(self._running), None)
        return math.inf if oldest is None else (oldest.started or 0.0) + OVERRUN

    def depth(self, now: float) -> int:
        """How many runs may wait for a slot. None may while a slow or unknown handler runs."""
        is_short = self.handlers and self.handlers.issuperset(self._running.values())
        if not is_short or now >= self.overrun_time():
            return 0
        return min(RUNS_MAX, int(self._slots * AHEAD / max(self._average, 1e-6)))
