"""The state of each scheduled time of one job, for the graph, the grid and repairs.

It combines the job's ledger, its results, its stored runs and the records of backfills. Most times
share the state of their ledger range, so only the exceptions are stored one by one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby, islice
from typing import NamedTuple

from tocsin_node.core.model import (
    FINAL_STATES,
    SCHEDULED_CAUSES,
    SECOND_MS,
    Cause,
    Job,
    JobSpec,
    OnExcluded,
    Outcome,
    Range,
    Run,
    RunState,
    utc_name,
)
from tocsin_node.core.rules.calendars import EXCLUDED
from tocsin_node.core.store.results import ResultReader, nominal_ms
from tocsin_node.core.store.state import State
from tocsin_node.planning import windows
from tocsin_node.planning.graph import is_current
from tocsin_node.schedule import BadSchedule, Exclusion, Timetable, exclusion_of

RUNS_MAX = 20_000  # the newest runs of a job that are examined, besides its failed runs
RUNS_PER_STEP = 256
TIMES_PER_STEP = 16
END_MS = 2**53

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
    """

    time_ms: int
    state: str
    run: Run | None = None
    covered_by: str = ""
    covers: int = 0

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
    table: Timetable
    exclusion: Exclusion | None  # the times that it excludes have the state `excluded` instead

    def at(self, time_ms: int) -> TimeState:
        if self.exclusion is not None and self.exclusion.excluded(time_ms // SECOND_MS):
            return TimeState(time_ms, "excluded")
        return TimeState(time_ms, *self.like[1:])


def word(run: Run) -> str:
    """A run's state as one of `ORDER`."""
    is_waiting = run.state is RunState.PENDING and run.awaits_needs
    return "waiting" if is_waiting else run.state.name.lower()


def stale_times(state: State, job: Job, first_ms: int, last_ms: int) -> set[int]:
    """The times that a repair must run on repaired input, and that no run has processed since.

    Cancelling a repair, or one of its runs, leaves the old result of such a time in place.
    """
    found = set[int]()
    for rerun in state.reruns.values():
        if (part := rerun.of_job(job.name)) and part.stale and part.uid == job.uid:
            for time_ms, result in part.between(first_ms - 1, last_ms).items():
                if result in (RunState.PENDING, RunState.CANCELLED) and part.is_stale(time_ms):
                    found.add(time_ms)
    return found


class JobStates:
    """The times of one job. After `load` it is a copy, which stays valid while the state changes.

    Times before the job existed appear only if they were backfilled. A job without a schedule has
    the times that its runs inherit through `after`, or else their due times.
    """

    def __init__(self, state: State, job: Job) -> None:
        self._state, self._job = state, job
        self._parts: list[_Part] = []  # in order
        self._singles: list[TimeState] = []  # in order; they take precedence over the parts
        self._off_ledger: set[int] = set()

    def load(self, first_ms: int = 0, last_ms: int = END_MS) -> Iterator[None]:
        """Reads the times between two instants, in small steps. A deleted job has none."""
        if not is_current(self._state, self._job):
            return
        self._job = self._state.jobs[self._job.name]
        read = self._read_schedule if self._job.template.schedules else self._read_runs
        try:
            for _ in read(first_ms, last_ms):
                yield
                if not is_current(self._state, self._job):
                    self._parts, self._singles = [], []
                    return
        except BadSchedule:
            self._parts = []
        self._singles.sort(key=_time)

    def mark_out_of_date(self, first_ms: int, last_ms: int) -> Iterator[None]:
        """After `load`, changes the state of the successes among the job's `stale_times`."""
        if not (stale := stale_times(self._state, self._job, first_ms, last_ms)):
            return
        changed = {}
        for count, time_ms in enumerate(stale):
            for each in self.times(time_ms, time_ms):
                if each.state == "succeeded":
                    run = self.stored_run(each)
                    changed[time_ms] = each._replace(state="out_of_date", run=run)
            if count % TIMES_PER_STEP == 0:
                yield
        kept = [each for each in self._singles if each.time_ms not in changed]
        self._singles = sorted([*kept, *changed.values()], key=_time)

    def stored_run(self, each: TimeState) -> Run | None:
        """The run that decides a time as it is now, if it is still stored."""
        run = self._state.runs.get(self.run_name(each))
        return run if run is not None and (each.run or word(run) == each.state) else None

    def run_name(self, each: TimeState) -> str:
        """The name of the stored or covering run of a time, or else of its scheduled run."""
        if each.run is not None:
            return each.run.name
        return each.covered_by or f"{self._job.name}/{utc_name(each.time_ms)}"

    def backfilled(self, first_ms: int, last_ms: int) -> Iterator[TimeState]:
        """The times that a backfill ran although the ledger lacks them, newest first."""
        for each in reversed(self._singles_in(first_ms, last_ms)):
            if each.time_ms in self._off_ledger:
                yield each

    def _singles_in(self, first_ms: int, last_ms: int) -> list[TimeState]:
        """The times whose state does not follow from their ledger range."""
        start = bisect_left(self._singles, first_ms, key=_time)
        return self._singles[start : bisect_right(self._singles, last_ms, key=_time)]

    def times(self, first_ms: int, last_ms: int) -> Iterator[TimeState]:
        """Each time between two instants, inclusive, oldest first."""
        plain = (
            part.at(time_ms)
            for part, after_ms, until_ms in self._pieces(first_ms, last_ms)
            for time_ms in part.table.between(after_ms, until_ms)
        )
        return merge(self._singles_in(first_ms, last_ms), plain, key=_time)

    def stretches(self, first_ms: int, last_ms: int, most: int) -> Iterator[Stretch]:
        """The same times in groups, in no order. It counts about `most`, but misses no state."""
        yield from map(Stretch, self._singles_in(first_ms, last_ms))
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
            for single in self._singles_in(after_ms + 1, until_ms):
                yield part, after_ms, single.time_ms - 1
                after_ms = single.time_ms
            yield part, after_ms, until_ms

    def _read_runs(self, first_ms: int, last_ms: int) -> Iterator[None]:
        newest: dict[tuple[int, str], Run] = {}
        for runs in self._runs():
            for run in runs:
                if self._job.template.after and run.cause is not Cause.AFTER:
                    continue  # A trigger does not stand in for an upstream job's time.
                if run.origin.only and run.state is RunState.SUCCEEDED:
                    continue  # A partial run is no success of its job.
                period = run.origin.period
                time_ms = period.nominal_time_ms if period else run.due_time_ms
                if first_ms <= time_ms <= last_ms:
                    key = time_ms, run.upstream.rpartition("/")[0] if period else run.name
                    newest[key] = max(newest.get(key, run), run, key=_recency)
            yield
        for count, ((time_ms, _), run) in enumerate(newest.items(), start=1):
            covers = period.count if (period := run.origin.period) and period.count > 1 else 0
            self._singles.append(TimeState(time_ms, word(run), run, covers=covers))
            if count % RUNS_PER_STEP == 0:
                yield

    def _read_schedule(self, first_ms: int, last_ms: int) -> Iterator[None]:
        state, job = self._state, self._job
        reader, ledger = ResultReader(state, job), state.ledger[job.name]
        ranges, floor_ms = ledger.ranges, ledger.floor_ms
        specs = {each: state.definition(job.name, each) for each in {r.version for r in ranges}}
        exclusions = {version: self._exclusion(spec) for version, spec in specs.items()}
        exclusion, covers = self._exclusion(job.template), _covers(ranges)
        runs: dict[int, Run] = {}
        for some in self._runs():
            inferred_ms = max(floor_ms, reader.floor_ms())
            for run in some:
                if _is_exception(run, inferred_ms):
                    time_ms = run.nominal_time_ms or 0
                    runs[time_ms] = max(runs.get(time_ms, run), run, key=_recency)
            yield
        stored = state.retention.results.get(job.name)
        own = set(stored.times() if stored else ())
        inferred_ms = reader.floor_ms()
        backfilled: dict[int, RunState] = {}
        yield from self._read_reruns(first_ms, last_ms, runs, backfilled)
        exceptions = {*own, *runs, *backfilled, *map(nominal_ms, covers)}
        for count, time_ms in enumerate(ms for ms in exceptions if first_ms <= ms <= last_ms):
            last = runs.get(time_ms)
            if time_ms in backfilled:
                self._singles.append(TimeState(time_ms, backfilled[time_ms].name.lower()))
            else:
                self._singles.append(self._single(reader, time_ms, last, time_ms in own, covers))
            is_again = last is not None and "~" in last.name
            if time_ms in backfilled or (is_again and not ledger.range_at(time_ms)):
                self._off_ledger.add(time_ms)
            if count % TIMES_PER_STEP == 0:
                yield
        table = windows.timetable(job)
        start_ms = min(floor_ms, ranges[0].from_ms - 1) if ranges else floor_ms
        self._add(TimeState(job.anchor_time_ms + 1, "unknown"), start_ms, table, exclusion)
        for count, kept in enumerate(ranges):
            if kept.from_ms <= last_ms and first_ms <= kept.to_ms:
                decided = windows.timetable(job, specs[kept.version])
                if kept.outcome is Outcome.RUN:
                    until_ms = min(inferred_ms, kept.to_ms)
                    self._add(TimeState(kept.from_ms, "unknown"), until_ms, decided)
                    like = TimeState(max(kept.from_ms, until_ms + 1), "succeeded")
                    self._add(like, kept.to_ms, decided)
                elif kept.outcome is Outcome.COALESCED:
                    self._add(self._covered(reader, kept, covers), kept.to_ms, decided)
                else:
                    calendars = None if kept.reason == EXCLUDED else exclusions[kept.version]
                    self._add(TimeState(kept.from_ms, _idle(kept)), kept.to_ms, decided, calendars)
            if count % TIMES_PER_STEP == 0:
                yield
        if job.next_time_ms is not None:
            after_ms = max(job.mark_time_ms, ranges[-1].to_ms if ranges else 0, job.anchor_time_ms)
            like = TimeState(after_ms + 1, "paused" if job.paused else "not_due")
            self._add(like, END_MS, table, exclusion)

    def _runs(self) -> Iterator[Iterable[Run]]:
        """The job's stored runs, a few at a time."""
        if (own := self._state.run_indexes.get(self._job.name)) is None:
            return
        names = list(islice(reversed(own.runs), RUNS_MAX))
        if len(own.runs) > RUNS_MAX:
            names += (*islice(reversed(own.failed), RUNS_MAX), *own.active, *own.scheduled)
        for at in range(0, len(names), RUNS_PER_STEP):
            yield filter(None, map(self._state.runs.get, names[at : at + RUNS_PER_STEP]))

    def _read_reruns(
        self, first_ms: int, last_ms: int, runs: dict[int, Run], found: dict[int, RunState]
    ) -> Iterator[None]:
        """Finds the results of backfilled times outside the ledger whose runs were evicted."""
        state, job = self._state, self._job
        if not job.template.needs and job.name not in state.needed_by:
            return
        for count, rerun in enumerate(list(state.reruns.values())):
            if (part := rerun.of_job(job.name)) is not None and part.uid == job.uid:
                ledger = state.ledger[job.name]
                for time_ms, result in part.between(first_ms - 1, last_ms).items():
                    run = runs.get(time_ms)
                    is_newer = run is None or (
                        run.state in FINAL_STATES and run.end_index < rerun.id
                    )
                    is_first = run is None and time_ms not in found
                    decides = is_first if result is RunState.CANCELLED else is_newer
                    if decides and result in FINAL_STATES and ledger.range_at(time_ms) is None:
                        found[time_ms] = result
                yield
            elif count % TIMES_PER_STEP == 0:
                yield

    def _single(
        self,
        reader: ResultReader,
        time_ms: int,
        run: Run | None,
        is_stored: bool,
        covers: dict[str, int],
    ) -> TimeState:
        state, name = self._state, f"{self._job.name}/{utc_name(time_ms)}"
        kept, result = state.ledger[self._job.name].range_at(time_ms), reader.at(time_ms)
        run = state.runs.get(name if run is None else run.name)
        is_own = is_stored or (run is not None and run.state not in FINAL_STATES)
        if kept is not None and kept.outcome is Outcome.COALESCED and not is_own:
            return self._covered(reader, kept, covers)._replace(time_ms=time_ms)
        if run is not None and (run.state is result or kept is None):
            return TimeState(time_ms, word(run), run, covers=covers.get(run.name, 0))
        if result is not None:
            return TimeState(time_ms, result.name.lower(), covers=covers.get(name, 0))
        if kept is not None and kept.outcome in (Outcome.SKIPPED, Outcome.MISSED):
            return TimeState(time_ms, _idle(kept))
        return TimeState(time_ms, "unknown")

    def _covered(self, reader: ResultReader, kept: Range, covers: dict[str, int]) -> TimeState:
        run, result = self._state.runs.get(kept.run), reader.of_covering_run(kept)
        state = word(run) if run else result.name.lower() if result else "unknown"
        count = run.covers_count if run else covers.get(kept.run, 0)
        return TimeState(kept.from_ms, state, run, kept.run, count)

    def _exclusion(self, spec: JobSpec) -> Exclusion | None:
        if not spec.exclusions or spec.on_excluded is not OnExcluded.SKIP:
            return None
        return exclusion_of(self._state.calendars_of(spec))

    def _add(
        self, like: TimeState, last_ms: int, table: Timetable, exclusion: Exclusion | None = None
    ) -> None:
        if like.time_ms <= last_ms:
            self._parts.append(_Part(like, last_ms, table, exclusion))


def _time(each: TimeState) -> int:
    return each.time_ms


def _idle(kept: Range) -> str:
    return "excluded" if kept.reason == EXCLUDED else kept.outcome.name.lower()


def _covers(ranges: Iterable[Range]) -> dict[str, int]:
    """How many times each covering run covers, including its own."""
    found: dict[str, int] = {}
    for kept in ranges:
        if kept.outcome is Outcome.COALESCED:
            found[kept.run] = found.get(kept.run, 1) + kept.count
    return found


def _is_exception(run: Run, inferred_ms: int) -> bool:
    """Whether a run says more about its time than the ledger does."""
    origin = run.origin
    return origin.cause in SCHEDULED_CAUSES and (
        run.stage.state is not RunState.SUCCEEDED
        or origin.cause is Cause.BACKFILL
        or (origin.nominal_time_ms or 0) <= inferred_ms
    )


def _recency(run: Run) -> tuple[bool, bool, int]:
    """Orders the runs of one time. A run that was cancelled before it started changes no result."""
    has_result = run.state is not RunState.CANCELLED or bool(run.last_token)
    return run.state not in FINAL_STATES, has_result, run.end_index
