"""Measures how late each namespace's runs started in the last hour.

Every node measures the grants that it applies, so a leader change loses nothing. A node that
restarts or receives a snapshot knows only the grants in its log after that snapshot.
"""

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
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
        """Records first grants."""
        if not changes.runs or changes.is_resync or changes.restored:
            return
        index, now_ms = changes.index, changes.state.time_ms
        granted: defaultdict[int, list[str]] = defaultdict(list)  # namespaces, by due time
        for run in filter(None, changes.runs_after):
            stage = run.stage
            if stage.last_token != index or stage.lease is None:
                continue
            if stage.attempts or stage.hand_retry_count or run.origin.cause is _BACKFILL:
                continue
            # The wait for other jobs is not lateness.
            due_ms = stage.ready_time_ms if stage.released_to_ms else run.origin.due_time_ms
            granted[due_ms].append(run.job.partition("/")[0])
        for due_ms, namespaces in granted.items():
            self.add(namespaces, now_ms, now_ms - due_ms)

    def add(self, namespaces: Iterable[str], now_ms: int, late_ms: int) -> None:
        """Records runs that were equally late, given the namespace of each."""
        period = self._periods.get(number := now_ms // PERIOD_MS)
        if period is None:
            self._periods = {n: each for n, each in self._periods.items() if n > number - PERIODS}
            period = self._periods[number] = {}
        late_ms = min(late_ms, LATENESS_MS_MAX)
        bucket = bisect_left(BOUNDS_MS, late_ms)
        for namespace in namespaces:
            histogram = period.get(namespace)
            if histogram is None:
                if len(period) >= NAMESPACES_MAX:
                    continue
                histogram = period[namespace] = _EMPTY[:]
            histogram[bucket] += 1
            if late_ms > histogram[-1]:  # noqa: PLR1730  # max() is slower
                histogram[-1] = late_ms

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
