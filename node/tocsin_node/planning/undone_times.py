"""Lists the times of an entry of undone work that has no run: skipped times, or a gap.

An entry stores only its period and count, because the state machine cannot evaluate schedules.
Generators yield between small steps, and the state may change during each pause.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice

from tocsin_node.core.model import (
    SECOND_MS,
    Condition,
    Job,
    Period,
    RunState,
    ScheduleKind,
    namespace_of,
)
from tocsin_node.core.model.periods import span
from tocsin_node.core.rules.undone_work.undone import entries, source_of
from tocsin_node.core.rules.undone_work.undone_jobs import current_source
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, Remainder, Source, overlaps
from tocsin_node.planning import deletions
from tocsin_node.planning.downstream import RUNS_MAX
from tocsin_node.planning.graph import Span
from tocsin_node.planning.states import JobStates
from tocsin_node.schedule import Timetable, exclusion_of

_DONE = ("succeeded", "handled")
_NOT_DONE = ("failed", "cancelled", "skipped", "missed", "unknown", "excluded")
_CHANGED = (
    "the job's schedule no longer has these times; do what is still needed by hand, and then "
    "dismiss them"
)
_TOO_LONG = (
    f"the period begins after the first {2 * RUNS_MAX:,} of these times; repair or dismiss the "
    "earlier ones first, or run it with job backfill"
)


@dataclass(slots=True)
class Found:
    """The times of one entry.

    Attributes:
        all_times: every time in its period, up to a bound that exceeds the runs of one repair.
        times: those that are undone and may get a run, unless they have one now.
        upstream: for a job without a schedule, the job from which it inherits them.
        problem: what to tell the user if `times` is empty.
    """

    all_times: list[int] = field(default_factory=list)
    times: list[int] = field(default_factory=list)
    upstream: str = ""
    upstream_is_busy: bool = False  # an unfinished upstream run will start one of the others
    problem: str = _CHANGED

    def within(self, entry: Entry, period: Span) -> tuple[Found, list[int] | None]:
        """Narrows the times to a period, and returns the entry's undone times in it too.

        Those are None if they are not known.
        """
        first_ms, last_ms = period
        is_cut = len(self.all_times) >= 2 * RUNS_MAX
        if is_cut:  # The last time's successor is not known, so the entry cannot be divided there.
            last_ms = min(last_ms, self.all_times[-2])
        times = self.times[bisect_left(self.times, first_ms) : bisect_right(self.times, last_ms)]
        start, end = bisect_left(self.all_times, first_ms), bisect_right(self.all_times, last_ms)
        owed = list(filter(entry.has, self.all_times[start:end]))
        if not owed and last_ms < period.last_ms:
            return replace(self, times=[], problem=_TOO_LONG), None
        return replace(self, times=times), owed if self.all_times else None


class UndoneTimes:
    """Reads the times of one job's entries. It caches results, so create one for each plan."""

    def __init__(self, state: State, job: Job) -> None:
        self._state, self._job = state, job
        self._states: dict[str, JobStates] = {}

    def of(self, entry: Entry) -> Generator[None, None, Found]:
        period = entry.period
        job = self._state.job(self._job.name)
        if period is None or job is None:
            return Found()
        source = source_of(self._state, job.name, entry) or current_source(self._state, job)
        if entry.is_displaced:  # The ledger would take its times for those of the bad schedule.
            times = yield from self._of_schedule(entry, period, source)
            return Found(times, list(filter(entry.has, times)))
        if not source.schedules:
            return (yield from self._inherited(entry, period))
        found = Found()
        is_forgotten = period.from_ms <= self._state.ledger[job.name].floor_ms
        if entry.kind is Kind.GAP or is_forgotten or not job.template.schedules:
            found.all_times = yield from self._of_schedule(entry, period, source)
        else:
            states = yield from self._states_of(self._job)
            for each in islice(states.times(period.from_ms, period.to_ms), 2 * RUNS_MAX):
                if each.state != "excluded":
                    found.all_times.append(each.time_ms)
                yield
        results = ResultReader(self._state, self._job)
        for time_ms in found.all_times:
            if entry.has(time_ms) and results.at(time_ms) is not RunState.SUCCEEDED:
                found.times.append(time_ms)
            yield
        return found

    def without(
        self, entry: Entry, from_ms: int, to_ms: int
    ) -> Generator[None, None, Remainder | None]:
        """What is left of an entry once a period is dismissed; None if its times are not known."""
        period, times = entry.period, (yield from self._all_times(entry))
        if period is None or times is None:
            return None
        pieces = []
        for side in times[: bisect_left(times, from_ms)], times[bisect_right(times, to_ms) :]:
            places = []
            for at, time_ms in enumerate(side):
                if entry.has(time_ms):
                    places.append(at)
                yield
            if places:
                first, last = places[0], places[-1]
                pieces.append(span(side[first], side[last], last - first + 1))
        return Remainder(period, tuple(pieces))

    def between(
        self, entry: Entry, from_ms: int, to_ms: int
    ) -> Generator[None, None, list[int] | None]:
        """The times that `without` takes from an entry; None if they are not known."""
        if (times := (yield from self._all_times(entry))) is None:
            return None
        taken = []
        for time_ms in times[bisect_left(times, from_ms) : bisect_right(times, to_ms)]:
            if entry.has(time_ms):
                taken.append(time_ms)
            yield
        return taken

    def _all_times(self, entry: Entry) -> Generator[None, None, list[int] | None]:
        """Every time in an entry's period; None if some may be missing."""
        times = (yield from self.of(entry)).all_times
        if entry.period is None or not 0 < len(times) < 2 * RUNS_MAX:
            return None
        return None if entry.is_exact and len(times) != entry.period.count else times

    def _states_of(self, job: Job) -> Generator[None, None, JobStates]:
        if job.name not in self._states:
            self._states[job.name] = JobStates(self._state, job)
            yield from self._states[job.name].load()
        return self._states[job.name]

    def _of_schedule(
        self, entry: Entry, period: Period, source: Source
    ) -> Generator[None, None, list[int]]:
        """The times that the ledger lacks. An edit before schema 13 can have made them unknown."""
        if entry.is_exact and period.count == 1:
            return [period.from_ms]
        times = []
        for time_ms in islice(self._scheduled(period, source), 2 * RUNS_MAX):
            times.append(time_ms)
            yield
        ends = times[:1] + times[-1:]
        fits = len(times) == period.count and ends == [period.from_ms, period.to_ms]
        return times if fits or not entry.is_exact else []

    def _scheduled(self, period: Period, source: Source) -> Iterator[int]:
        only = source.schedules[0] if len(source.schedules) == 1 else None
        # An interval without a start counts from the job's anchor, which a deletion changes.
        anchor_ms = source.anchor_time_ms
        if only and only.kind is ScheduleKind.EVERY and not only.start_time_ms:
            if period.from_ms <= anchor_ms or (period.from_ms - anchor_ms) % only.every_ms:
                anchor_ms = period.from_ms - only.every_ms
        elif earlier := deletions.continued(self._state, self._job.name, self._job.template):
            anchor_ms = earlier.anchor_time_ms or anchor_ms
        table = Timetable.build(source.schedules, anchor_time_ms=anchor_ms)
        times = table.between(period.from_ms - 1, min(period.to_ms, self._job.mark_time_ms))
        if not source.calendars:
            return times
        exclusion = exclusion_of(source.calendars)
        return (time_ms for time_ms in times if not exclusion.excluded(time_ms // SECOND_MS))

    def _inherited(self, entry: Entry, period: Period) -> Generator[None, None, Found]:
        """A follower may run only for the times that its upstream job has done."""
        own = namespace_of(self._job.name)
        inputs = (each for each in self._job.template.after if namespace_of(each.job) == own)
        after = next((each for each in inputs if each.condition is not Condition.FAILURE), None)
        upstream = self._state.job(after.job) if after else None
        if after is None or upstream is None:
            return Found()
        problem = f"{upstream.name} has not succeeded for these times; repair that job first"
        if self._has_lost_results(upstream, period):
            problem = _unknown(upstream)
        found = Found(upstream=upstream.name, problem=problem)
        starting = (*_DONE, "failed", "cancelled") if after.condition is Condition.ANY else _DONE
        states = yield from self._states_of(upstream)
        for each in islice(states.times(period.from_ms, period.to_ms), 2 * RUNS_MAX):
            yield
            if each.state == "excluded" or found.all_times[-1:] == [each.time_ms]:
                continue
            found.all_times.append(each.time_ms)
            if entry.has(each.time_ms) and each.state in starting:
                found.times.append(each.time_ms)
            elif entry.has(each.time_ms) and each.state not in _NOT_DONE:
                found.upstream_is_busy = True
            elif entry.has(each.time_ms) and each.state == "unknown":
                found.problem = _unknown(upstream)
        return found

    def _has_lost_results(self, upstream: Job, period: Period) -> bool:
        """Whether a job was deleted after some of these times, and owes none of them."""
        owed = (
            entry for entry in entries(self._state, upstream.name) if entry.kind is not Kind.OLDER
        )
        is_owed = any(entry.period and overlaps(entry.period, period) for entry in owed)
        return period.from_ms < upstream.create_time_ms and not is_owed


def _unknown(upstream: Job) -> str:
    return (
        f"the results of {upstream.name} for these times are no longer known; do what is still "
        "needed by hand, and then dismiss them"
    )
