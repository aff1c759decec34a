"""What the state remembers of runs that it has evicted. results.py has the rules."""

import struct
from bisect import bisect_left
from collections.abc import Iterator
from typing import Annotated

from msgspec.structs import replace

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Period, Record, RunState, Times
from tocsin_node.core.store.by_namespace import ByNamespace

RESULTS_MAX = 1_000  # the most stored results for one job, or series for one upstream job
OUT_OF_DATE_MAX = 20_000  # the most times of one job that are marked; the size of a repair
# The most entries in `Retention.evicted`. Beyond that, they are merged under `EVERY_NAMESPACE`.
NAMESPACES_MAX = 100_000
EVERY_NAMESPACE = ""

# A state's position in this tuple is stored in `Results.packed`, so do not reorder it.
_STATES = (RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED)
_WIDTH = 8


class Series(Record, frozen=True):
    """Evenly spaced nominal times, both ends inclusive, whose `after` runs had the same result."""

    first_ms: int
    last_ms: int
    step_ms: int
    result: RunState
    # Each run's period: how far it reaches before and after the nominal time, and its count.
    shape: tuple[int, int, int]
    is_merged: bool = False  # as in `Period`
    is_handled: Annotated[bool, Since(9)] = (
        False  # They count as successes; see recovery/handled.py.
    )
    # How far the runs that these replaced reached, if further. It is kept only for times from
    # before the job's creation, which would otherwise seem never to have run (planning/gaps.py).
    former_reach: Annotated[tuple[int, int], Since(11)] = (0, 0)
    members: Annotated[tuple[Times, ...], Since(12)] = ()  # as in `Period`; only for a single time

    @property
    def reach(self) -> tuple[int, int]:
        """How far before and after its nominal time any run for one of these times has covered."""
        return max(self.shape[0], self.former_reach[0]), max(self.shape[1], self.former_reach[1])

    def between(self, after_ms: int, until_ms: int) -> range:
        """The times in (after_ms, until_ms]."""
        passed = max(0, (after_ms - self.first_ms) // self.step_ms + 1)
        return range(self.first_ms, min(until_ms, self.last_ms) + 1, self.step_ms)[passed:]

    def period(self, time_ms: int) -> Period:
        before_ms, after_ms, count = self.shape
        from_ms, to_ms = time_ms - before_ms, time_ms + after_ms
        return Period(time_ms, from_ms, to_ms, count, self.is_merged, self.members)


class AfterResults(Record, frozen=True):
    """The results of a job's runs that one upstream job started. after_results.py has the rules."""

    upstream: str
    since_ms: int = -1  # when recording began, if the job already ran after `upstream` by then
    floor_ms: int = -1  # the newest nominal time whose result was dropped
    series: tuple[Series, ...] = ()  # oldest first, without overlaps
    # The times of successful covering runs whose place in `series` a later run has taken.
    displaced: Annotated[tuple[Times, ...], Since(12)] = ()

    def at(self, time_ms: int) -> Series | None:
        at = bisect_left(self.series, time_ms, key=lambda each: each.last_ms)
        is_found = at < len(self.series) and self.series[at].between(time_ms - 1, time_ms)
        return self.series[at] if is_found else None


class Results(Record, frozen=True):
    """The results of one job's occurrences that cannot be inferred, mostly failures.

    Attributes:
        floor_ms: the nominal time of the newest result that was dropped, if any.
        packed: per result, oldest first, a big-endian 64-bit integer: nominal time * 4 + state.
        covering: (nominal time, result) pairs for evicted runs that covered other occurrences. A
            run is listed if `backfill --again` gave its own time another result, because the
            covered occurrences keep the original one. None means that the result is unknown.
        unknown_ms: up to this nominal time, a finished run does not show its time's result, because
            a later result that replaced it may have been dropped.
        out_of_date: for each time whose input was repaired, oldest first, two big-endian 64-bit
            integers: the nominal time, and the log index of the repair.
        periods: the first and last instant of each merged run that succeeded when the ledger no
            longer had its times, oldest first. A result in `packed` is newer.
    """

    job: str
    floor_ms: int | None = None
    packed: bytes = b""
    covering: Annotated[tuple[tuple[int, RunState | None], ...], Since(7)] = ()
    unknown_ms: Annotated[int, Since(8)] = -1
    out_of_date: Annotated[bytes, Since(8)] = b""
    after: Annotated[tuple[AfterResults, ...], Since(8)] = ()
    periods: Annotated[tuple[tuple[int, int], ...], Since(14)] = ()

    @property
    def size(self) -> int:
        """The approximate number of bytes in its encoding."""
        series_count = sum(len(each.series) for each in self.after)
        return len(self.packed) + len(self.out_of_date) + 40 * series_count + 20 * len(self.periods)

    @property
    def count(self) -> int:
        return len(self.packed) // _WIDTH

    def get(self, time_ms: int) -> RunState | None:
        at = self._find(time_ms)
        if at < self.count and (value := self._value(at)) >> 2 == time_ms:
            return _STATES[value & 3]
        return None

    def times(self) -> list[int]:
        return [value >> 2 for value in struct.unpack(f">{self.count}q", self.packed)]

    def results(self) -> dict[int, RunState]:
        values = struct.unpack(f">{self.count}q", self.packed)
        return {value >> 2: _STATES[value & 3] for value in values}

    def failed_times(self) -> list[int]:
        values = struct.unpack(f">{self.count}q", self.packed)
        failed = _STATES.index(RunState.FAILED)
        return [value >> 2 for value in values if value & 3 == failed]

    def with_result(self, time_ms: int, result: RunState | None) -> Results:
        """Returns a copy with one time's result set, or removed if `result` is None.

        Beyond `RESULTS_MAX` results, the oldest is dropped.
        """
        start = self._find(time_ms) * _WIDTH
        end = start if self.get(time_ms) is None else start + _WIDTH
        new = b""
        if result is not None:
            assert result in _STATES, f"a run that is {result} has no result"
            new = (time_ms << 2 | _STATES.index(result)).to_bytes(_WIDTH, "big", signed=True)
        packed, floor_ms = self.packed[:start] + new + self.packed[end:], self.floor_ms
        if len(packed) > RESULTS_MAX * _WIDTH:
            dropped_ms = int.from_bytes(packed[:_WIDTH], "big", signed=True) >> 2
            floor_ms = dropped_ms if floor_ms is None else max(floor_ms, dropped_ms)
            packed = packed[_WIDTH:]
        return replace(self, floor_ms=floor_ms, packed=packed)

    def with_period(self, first_ms: int, last_ms: int) -> Results:
        """Returns a copy in which a period has succeeded. The oldest of too many is dropped."""
        periods = sorted({*self.periods, (first_ms, last_ms)})
        return replace(self, periods=tuple(periods[-RESULTS_MAX:]))

    def is_in_period(self, time_ms: int) -> bool:
        return any(first_ms <= time_ms <= last_ms for first_ms, last_ms in self.periods)

    def divided(self, first_ms: int, last_ms: int) -> Iterator[tuple[int, int, bool]]:
        """Yields the pieces of an interval, ends inclusive, and whether each is in `periods`."""
        for period_first_ms, period_last_ms in self.periods:
            from_ms, to_ms = max(first_ms, period_first_ms), min(last_ms, period_last_ms)
            if from_ms > to_ms:
                continue
            if first_ms < from_ms:
                yield first_ms, from_ms - 1, False
            yield from_ms, to_ms, True
            first_ms = to_ms + 1
        if first_ms <= last_ms:
            yield first_ms, last_ms, False

    def unknown_up_to(self, time_ms: int) -> Results:
        """Returns a copy in which no time up to this one has a result."""
        later = self.divided(time_ms + 1, 2**53)
        return replace(
            self,
            periods=tuple((first_ms, last_ms) for first_ms, last_ms, is_kept in later if is_kept),
            floor_ms=max(self.floor_ms or 0, time_ms),
            packed=self.packed[self._find(time_ms + 1) * _WIDTH :],
            unknown_ms=max(self.unknown_ms, time_ms),
        )

    def oldest_ms(self) -> int:
        return self._value(0) >> 2

    def _find(self, time_ms: int) -> int:
        return bisect_left(range(self.count), time_ms << 2, key=self._value)

    def _value(self, at: int) -> int:
        return int.from_bytes(self.packed[at * _WIDTH : (at + 1) * _WIDTH], "big", signed=True)


class Retention:
    """What is remembered of evicted runs. It is replicated from schema 6.

    Attributes:
        results: by job. A job without `after` whose occurrences all succeeded has none.
        since_index, since_ms: when a cluster that already had jobs began to record results.
        evicted: by namespace, the highest `end_index` of any evicted run.
    """

    __slots__ = ("evicted", "results", "since_index", "since_ms")

    def __init__(self) -> None:
        self.results = ByNamespace[Results]()
        self.since_index = 0
        self.since_ms = -1
        self.evicted: dict[str, int] = {}

    def begin(self, since: tuple[int, int]) -> None:
        self.since_index, self.since_ms = since

    def beginning(self) -> list[tuple[int, int]]:
        """The snapshot row that says when recording of results began; empty if that is unset."""
        return [(self.since_index, self.since_ms)] if self.since_index else []

    def of(self, job: str) -> Results:
        return self.results.get(job) or Results(job)

    def put(self, results: Results) -> None:
        if results != Results(results.job):
            self.results[results.job] = results
        else:
            self.results.pop(results.job, None)

    def note_eviction(self, namespace: str, end_index: int) -> None:
        if len(self.evicted) >= NAMESPACES_MAX and namespace not in self.evicted:
            self.evicted = {EVERY_NAMESPACE: max(self.evicted.values())}
        self.evicted[namespace] = end_index
