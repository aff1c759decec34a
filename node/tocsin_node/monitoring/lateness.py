"""Measures how late each namespace's runs started in the last hour.

Every node measures the grants that it applies, so a leader change loses nothing. A node that
restarts or receives a snapshot knows only the grants in its log after that snapshot.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from itertools import accumulate
from typing import NamedTuple

from tocsin_node.core.model import Cause
from tocsin_node.replica import Changes

PERIOD_MS = 15 * 60_000
PERIODS = 5  # the current one and a full hour
NAMESPACES_MAX = 20_000  # in one period, at about 400 bytes each; further ones are not measured
LATENESS_MS_MAX = 2**32 - 1
_STEPS = (10, 12, 15, 20, 25, 30, 40, 50, 60, 80)
BOUNDS_MS = (*(step * 10**power for power in range(7) for step in _STEPS), LATENESS_MS_MAX)

# The number of runs up to each bound, followed by the greatest lateness.
_EMPTY = array("I", [0] * (len(BOUNDS_MS) + 1))
_BACKFILL = Cause.BACKFILL


class Percentiles(NamedTuple):
    run_count: int
    p50_ms: int
    p90_ms: int
    p99_ms: int
    max_ms: int


class Lateness:
    """A histogram for each namespace and period of cluster time."""

    def __init__(self) -> None:
        self._periods: dict[int, dict[str, array[int]]] = {}

    def on_changes(self, changes: Changes) -> None:
        """Records first grants. Neighbours mostly share their namespace and origin."""
        if not changes.runs or changes.is_resync or changes.restored:
            return
        runs, index, now_ms = changes.state.changed_runs, changes.index, changes.state.time_ms
        for stage, names in changes.leased:
            if stage.last_token != index or stage.attempts or stage.hand_retry_count:
                continue
            if stage.released_to_ms:  # the wait for other jobs is not lateness
                for run in filter(None, map(runs.get, names)):
                    if run.cause is not _BACKFILL:
                        self.add(run.job.partition("/")[0], now_ms, now_ms - stage.ready_time_ms, 1)
                continue
            origin, prefix, count = None, "", 0
            for run in filter(None, map(runs.get, names)):
                if run.origin is origin and run.name.startswith(prefix):
                    count += 1
                    continue
                if origin is not None and origin.cause is not _BACKFILL:
                    self.add(prefix[:-1], now_ms, now_ms - origin.due_time_ms, count)
                origin, prefix, count = run.origin, run.name[: run.name.index("/") + 1], 1
            if origin is not None and origin.cause is not _BACKFILL:
                self.add(prefix[:-1], now_ms, now_ms - origin.due_time_ms, count)

    def add(self, namespace: str, now_ms: int, late_ms: int, count: int) -> None:
        period = self._periods.get(number := now_ms // PERIOD_MS)
        if period is None:
            self._periods = {n: each for n, each in self._periods.items() if n > number - PERIODS}
            period = self._periods[number] = {}
        histogram = period.get(namespace)
        if histogram is None:
            if len(period) >= NAMESPACES_MAX:
                return
            histogram = period[namespace] = _EMPTY[:]
        if late_ms > histogram[-1]:
            histogram[-1] = late_ms = min(late_ms, LATENESS_MS_MAX)
        histogram[bisect_left(BOUNDS_MS, late_ms)] += count

    def percentiles(self, namespace: str, now_ms: int) -> Percentiles | None:
        """None if no run started recently."""
        oldest = now_ms // PERIOD_MS - PERIODS + 1
        found = [
            period[namespace]
            for number, period in self._periods.items()
            if number >= oldest and namespace in period
        ]
        if not found:
            return None
        counts = found[0] if len(found) == 1 else map(sum, zip(*found, strict=True))
        *up_to, _ = accumulate(counts)
        total, max_ms = up_to[-1], max(histogram[-1] for histogram in found)
        p50, p90, p99 = (
            min(max_ms, BOUNDS_MS[bisect_left(up_to, total * percent / 100)])
            for percent in (50, 90, 99)
        )
        return Percentiles(total, p50, p90, p99, max_ms)
