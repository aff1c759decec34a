"""Times with a state each, held as stretches of a timetable and single exceptions to them."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby, islice
from typing import NamedTuple

from tocsin_node.core.model import FINAL_STATES, SECOND_MS, JobSpec, OnExcluded, Run, RunState
from tocsin_node.core.store.retention import Series
from tocsin_node.core.store.state import State
from tocsin_node.schedule import Exclusion, Timetable, exclusion_of

# The states, starting with the one that most needs attention.
ORDER = (
    "failed",
    "cancelled",
    "missed",
    "skipped",
    "paused",
    "retry_wait",
    "leased",
    "waiting",
    "pending",
    "out_of_date",
    "unknown",
    "not_due",
    "handled",
    "succeeded",
    "excluded",
)


class TimeState(NamedTuple):
    """One scheduled time.

    Attributes:
        state: one of `ORDER`. A coalesced time has the state of the run that covers it.
        run: the run that decides the state, if it is stored and not an ordinary success.
        covered_by: the name of the covering run, if the time has no run of its own.
        covers: how many times that run, or this time's own run, covers; 0 unless it merged times.
        upstream: the job from which the time is inherited through `after`, if any.
        reach_ms: how far the period of an inherited time's result extends before and after it.
    """

    time_ms: int
    state: str
    run: Run | None = None
    covered_by: str = ""
    covers: int = 0
    upstream: str = ""
    reach_ms: tuple[int, int] = (0, 0)

    @property
    def result(self) -> RunState | None:
        """The state of the deciding run, even if that is no longer stored."""
        return self.run.state if self.run else RunState.__members__.get(self.state.upper())


class Stretch(NamedTuple):
    """Consecutive times that share the state of the first."""

    first: TimeState
    size: int = 1
    is_exact: bool = True  # otherwise there are more than `size`


class _Part(NamedTuple):
    """The times of a timetable from `like.time_ms` to `last_ms`, inclusive, in one state."""

    like: TimeState
    last_ms: int
    table: Timetable | Series
    exclusion: Exclusion | None  # the times that it excludes have the state `excluded` instead

    def at(self, time_ms: int) -> TimeState:
        if self.exclusion is not None and self.exclusion.excluded(time_ms // SECOND_MS):
            return TimeState(time_ms, "excluded")
        return TimeState(time_ms, *self.like[1:])


def word(run: Run) -> str:
    """A run's state as one of `ORDER`."""
    if run.stage.is_handled:
        return "handled"
    is_waiting = run.state is RunState.PENDING and run.awaits_needs
    return "waiting" if is_waiting else run.state.name.lower()


def recency(run: Run) -> tuple[bool, bool, int]:
    """Orders the runs of one time. A run that was cancelled before it started changes no result."""
    has_result = run.state is not RunState.CANCELLED or not run.is_unassigned
    return run.state not in FINAL_STATES, has_result, run.end_index


def skipping_calendars(state: State, spec: JobSpec) -> Exclusion | None:
    """The times that a definition's calendars skip; None if they skip none."""
    if not spec.exclusions or spec.on_excluded is not OnExcluded.SKIP:
        return None
    return exclusion_of(state.calendars_of(spec))


class Timeline:
    def __init__(self) -> None:
        self._parts: list[_Part] = []  # in order
        self._singles: list[TimeState] = []  # in order; they take precedence over the parts

    def add(
        self,
        like: TimeState,
        last_ms: int,
        table: Timetable | Series,
        exclusion: Exclusion | None = None,
    ) -> None:
        """Appends a stretch of times, which must be later than those already added."""
        if like.time_ms <= last_ms:
            self._parts.append(_Part(like, last_ms, table, exclusion))

    def set_singles(self, singles: Iterable[TimeState]) -> None:
        self._singles = sorted(singles, key=_time)

    def singles_in(self, first_ms: int, last_ms: int) -> list[TimeState]:
        """The times whose state does not follow from their ledger range."""
        start = bisect_left(self._singles, first_ms, key=_time)
        return self._singles[start : bisect_right(self._singles, last_ms, key=_time)]

    def times(
        self, first_ms: int, last_ms: int, *, skips_successes: bool = False
    ) -> Iterator[TimeState]:
        """Each time between two instants, inclusive, oldest first.

        Args:
            skips_successes: a stretch of successes yields only its first time.
        """
        plain = self._plain_times(first_ms, last_ms, skips_successes=skips_successes)
        return merge(self.singles_in(first_ms, last_ms), plain, key=_time)

    def _plain_times(
        self, first_ms: int, last_ms: int, *, skips_successes: bool
    ) -> Iterator[TimeState]:
        for part, after_ms, until_ms in self._pieces(first_ms, last_ms):
            most = 1 if skips_successes and part.like.state == "succeeded" else None
            yield from map(part.at, islice(part.table.between(after_ms, until_ms), most))

    def stretches(self, first_ms: int, last_ms: int, most: int) -> Iterator[Stretch]:
        """The same times in groups, in no order. It counts about `most`, but misses no state."""
        yield from map(Stretch, self.singles_in(first_ms, last_ms))
        for part, after_ms, until_ms in self._pieces(first_ms, last_ms):
            found = list(islice(part.table.between(after_ms, until_ms), max(most, 1) + 1))
            rest_ms = found.pop() if len(found) > max(most, 1) else None
            most -= len(found)
            if part.exclusion is not None:
                for _, group in groupby(map(part.at, found), key=lambda each: each.state):
                    alike = list(group)
                    yield Stretch(alike[0], len(alike))
                if rest_ms is not None:  # The calendars may not exclude all the rest.
                    yield Stretch(part.like._replace(time_ms=rest_ms), 0, is_exact=False)
            elif found:
                yield Stretch(part.at(found[0]), len(found), is_exact=rest_ms is None)

    def _pieces(self, first_ms: int, last_ms: int) -> Iterator[tuple[_Part, int, int]]:
        """The parts between two instants, as intervals (after, until] that hold no single time."""
        start = bisect_left(self._parts, first_ms, key=lambda part: part.last_ms)
        for part in islice(self._parts, start, None):
            if part.like.time_ms > last_ms:
                return
            after_ms, until_ms = max(first_ms, part.like.time_ms) - 1, min(last_ms, part.last_ms)
            for single in self.singles_in(after_ms + 1, until_ms):
                yield part, after_ms, single.time_ms - 1
                after_ms = single.time_ms
            yield part, after_ms, until_ms


def _time(each: TimeState) -> int:
    return each.time_ms
