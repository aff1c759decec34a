"""Finds the scheduled work that only a bad definition created, for `job reconcile`.

Cancelling that work leaves no row, so the search is narrow. A definition counts as bad only if it
was replaced during the pause that is still in force, and only the times that it decided count.

It also finds the "displaced" times: those that the current schedule has, and a bad one lacked or
bad calendars excluded. displaced.py makes rows of them.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date
from functools import cached_property
from itertools import chain, dropwhile, islice, repeat, starmap, takewhile
from math import inf
from operator import attrgetter, itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core import dates
from tocsin_node.core.model import (
    SCHEDULED_CAUSES,
    SECOND_MS,
    Cause,
    Disposal,
    Job,
    JobSpec,
    Moves,
    OnExcluded,
    Period,
    Run,
    RunState,
    ScheduleKind,
    ScopeKind,
    namespace_of,
)
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.rules.by_request import reconciling
from tocsin_node.core.rules.by_request.finishing import Busy
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import backfill, unrepaired
from tocsin_node.core.rules.undone_work import folding, undone
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import TIMES_MAX, Entry, Kind, Remainder, unfolded
from tocsin_node.planning import days, displaced, windows
from tocsin_node.planning.exclusions import is_excluded
from tocsin_node.planning.outdated import EXCLUDED, OFF_SCHEDULE, unfinished
from tocsin_node.schedule import BadSchedule

NO_DELAY = "the job no longer has a fixed delay"
TOO_MANY = "the job has had more runs than max_runs now allows"
# A job's times that are this close stand for one day. A change of the clocks leaves 23 hours.
_SAME_DAY_MS = (23 * 3_600 - 1) * SECOND_MS
COMPARED_MAX = 1_000  # the times of one schedule that are looked up in another
_ON_SCHEDULE = Cause.SCHEDULE, Cause.MISFIRE
_SCHEDULES = attrgetter("written_schedules")

type Setting = Callable[[JobSpec], object]
type Interval = tuple[int, int]  # both ends are inclusive


class Version(NamedTuple):
    spec: JobSpec
    after_ms: int  # it decided the times in (after_ms, until_ms]
    until_ms: int
    start_index: int  # of the edit that began it
    end_index: int  # of the edit that replaced it


def pause_index(state: State, job: Job) -> int | None:
    """The log index since which nothing of a job starts; None if its runs can start."""
    scopes = (ScopeKind.NAMESPACE, namespace_of(job.name)), (ScopeKind.QUEUE, job.template.queue)
    gates = filter(None, map(state.gates.get, scopes))
    indexes = [gate.version for gate in gates if gate.paused]
    if holds.is_holding(state, job.name):
        indexes.append(state.pauses[job.name].hold_index)
    return min(indexes, default=None)


class Surplus:
    """Judges one job's work by `spec`: its definition, or one that replaces that at `now_ms`."""

    def __init__(self, state: State, job: Job, spec: JobSpec, *, now_ms: int = 0) -> None:
        self._state, self._job, self._spec = state, job, spec
        self._bad: list[Version] = []
        self._versions: list[Version] = []  # newest first; none without an edit during a pause
        self._since_index = 0
        self.is_return = False  # to a schedule from before the bad ones
        self._excess_count = 0  # of the job's times, beyond `max_runs`
        self._lacks_delay = False  # after an edit during the pause
        if (since_index := pause_index(state, job)) is None:
            return
        if spec is not job.template or job.version > since_index:
            self._lacks_delay = not spec.fixed_delay_ms
            self._versions = list(versions(state, job, now_ms))
            self._since_index = since_index
            self._bad = _bad_versions(self._versions, spec, since_index, _SCHEDULES)
            self.is_return = bool(self.rolled_back(_SCHEDULES))
            if spec.max_runs and not self._bad:  # Bad times would have counted too.
                self._excess_count = max(0, job.run_count - spec.max_runs)

    def rolled_back(self, setting: Setting) -> list[Version]:
        """The bad versions, newest first, if the job has returned to a setting from before them."""
        bad = _bad_versions(self._versions, self._spec, self._since_index, setting)
        earlier = (each for each in self._versions if bad and each.end_index < bad[-1].end_index)
        return bad if any(setting(each.spec) == setting(self._spec) for each in earlier) else []

    def reason(self, run: Run) -> str:
        """Why the definition would not have created a scheduled run; "" if it would have."""
        if run.cause is Cause.FIXED_DELAY and self._lacks_delay and not run.hand_retry_count:
            return NO_DELAY
        period = run.origin.period
        if period is None or run.hand_retry_count:
            return ""
        # The edit itself cancels such a run if it has not begun.
        if reconciling.has_begun(run) and self._is_wrongly_allowed(period, run.cause):
            return EXCLUDED
        if run.cause not in _ON_SCHEDULE:
            return ""
        if self._is_surplus(period):
            return OFF_SCHEDULE
        return TOO_MANY if self._is_beyond_limit(period) else ""

    def rows(self) -> Iterator[Remainder]:
        """Yields what stays of each entry of undone work that has such times."""
        excluded = dict.fromkeys(self._wrongly_allowed_rows())
        yield from (Remainder(period, ()) for period in excluded)
        yield from (row for row in self._off_schedule_rows() if row.period not in excluded)

    def _wrongly_allowed_rows(self) -> Iterator[Period]:
        """The periods of the cancelled runs that only bad calendars allowed.

        A failed run stays listed, because it still blocks the runs that need its time.
        """
        if not (bad := self._rolled_back_calendars):
            return
        entries = undone.entries(self._state, self._job.name)
        for entry in folding.opened(entries, span(0, bad[0].until_ms, 1)):
            period = entry.period
            is_cancelled = entry.kind is Kind.CANCELLED and not entry.lacks_run
            if period is None or not is_cancelled or not undone.is_of_series(entry, ""):
                continue
            if entry.time_ms > bad[-1].after_ms and self._is_wrongly_allowed(period, entry.cause):
                yield period

    def _is_wrongly_allowed(self, period: Period, cause: Cause | None) -> bool:
        """Whether the calendars skip all the times of a run that rolled-back ones allowed."""
        if cause not in SCHEDULED_CAUSES or not (bad := self._rolled_back_calendars):
            return False
        if cause in _ON_SCHEDULE and period.from_ms <= bad[-1].after_ms:
            return False
        state, spec = self._state, self._spec
        if period.count >= TIMES_MAX or all(is_excluded(state, v.spec, period.to_ms) for v in bad):
            return False
        with suppress(BadSchedule):
            between = islice(self._times(spec, period.from_ms, period.to_ms), TIMES_MAX)
            times = chain((period.from_ms, period.to_ms), between)
            return all(is_excluded(state, spec, each) for each in times)
        return False

    def _off_schedule_rows(self) -> Iterator[Remainder]:
        if not self._bad:
            return
        entries = undone.entries(self._state, self._job.name)
        room = undone.ENTRIES_MAX - len(entries)
        window = span(self._bad[-1].after_ms + 1, self._bad[0].until_ms, 1)
        for entry in folding.opened(entries, window):
            period = entry.period
            if period is None or entry.latest_only or not undone.is_of_series(entry, ""):
                continue
            if entry.kind is Kind.GAP or entry.is_displaced or self._version_of(period) is None:
                continue
            if self._is_surplus(period):
                yield Remainder(period, ())
            elif entry.lacks_run and (pieces := self._wanted_pieces(entry, period, room)):
                room -= len(pieces) - 1
                yield Remainder(period, pieces)
            elif entry.lacks_run and self._is_replaced(period):
                yield Remainder(period, ())

    def displaced_times(self) -> Iterator[displaced.Time]:
        """Yields each needed time while bad definitions lasted. There is no bound on them."""
        is_whole = self._owed is self._spec  # A range stands for every time of the schedule.
        with suppress(BadSchedule):
            for from_ms, to_ms in self._windows:
                previous_ms = None
                for time_ms in self._needed_times(from_ms, to_ms):
                    continues = is_whole and previous_ms and self._may_span(previous_ms, time_ms)
                    yield displaced.Time(time_ms, self._is_unlisted(time_ms), not continues)
                    previous_ms = time_ms

    def unlisted_backfill_times(self) -> list[int]:
        """The times that bad calendars kept out of a backfill, and that get no row."""
        lacking = (each for each in self._left_out if not self._has_own_row(each))
        return [each for each in lacking if not self._busy.has(each)]

    @cached_property
    def _windows(self) -> list[Interval]:
        """The intervals that can have displaced times."""
        bad = (*self._bad, *self._bad_calendars)
        decided = [(each.after_ms + 1, each.until_ms) for each in bad]
        return _joined([*decided, *((each, each) for each in self._withdrawn)])

    def _needed_times(self, from_ms: int, to_ms: int) -> Iterator[int]:
        times = self._times(self._owed, from_ms, to_ms)
        return (each for each in times if not is_excluded(self._state, self._spec, each))

    def _may_span(self, after_ms: int, before_ms: int) -> bool:
        """Whether no bad time between two others can still get a result; see displaced.py."""
        first_ms, last_ms = after_ms + 1, before_ms - 1
        at = bisect_left(self._open, first_ms, key=itemgetter(1))
        if at == len(self._open) or self._open[at][0] > last_ms:
            return True
        return not any(any(self._times(bad.spec, first_ms, last_ms)) for bad in self._bad)

    @cached_property
    def _open(self) -> list[Interval]:
        """The intervals that have unfinished runs or undone work."""
        state, name = self._state, self._job.name
        names = (*state.untriggered.get(name, ()), *state.active.get(name, ()))
        periods = filter(None, (state.runs[each].origin.period for each in names))
        listed = (entry for entry in undone.entries(state, name) if not entry.is_displaced)
        running = ((each.from_ms, each.to_ms) for each in periods)
        return _joined([*running, *(entry.bounds_ms for entry in listed)])

    def _is_unlisted(self, time_ms: int) -> bool:
        """Whether a needed time is displaced, and has no run, row or dismissal yet."""
        state, name = self._state, self._job.name
        if time_ms > self._last_allowed_ms or not self._is_displaced(time_ms):
            return False
        if self._busy.has(time_ms) or unrepaired.is_dismissed(state, name, time_ms):
            return False
        has_succeeded = state.retention.of(name).get(time_ms) is RunState.SUCCEEDED
        is_listed = time_ms in self._single_rows or self._is_in_displaced_row(time_ms)
        return not (has_succeeded or is_listed)

    @cached_property
    def _busy(self) -> Busy:
        return Busy(self._state, self._job)

    @cached_property
    def _single_rows(self) -> set[int]:
        entries = unfolded(undone.entries(self._state, self._job.name))
        periods = (entry.period for entry in entries if entry.period and not entry.is_count)
        return {period.from_ms for period in periods if period.from_ms == period.to_ms}

    def _is_in_displaced_row(self, time_ms: int) -> bool:
        at = bisect_left(self._displaced_rows, time_ms, key=itemgetter(1))
        return at < len(self._displaced_rows) and self._displaced_rows[at][0] <= time_ms

    @cached_property
    def _displaced_rows(self) -> list[Interval]:
        entries = undone.entries(self._state, self._job.name)
        return _joined([entry.bounds_ms for entry in entries if entry.is_displaced])

    def _is_displaced(self, time_ms: int) -> bool:
        """Whether bad definitions lacked a needed time, and none of theirs stands in for it."""
        if time_ms in self._withdrawn:
            return True
        for bad in _deciding(self._bad_calendars, time_ms):
            if is_excluded(self._state, bad.spec, time_ms) and self._has_time(bad.spec, time_ms):
                return True
        lacks = any(not self._has_time(bad.spec, time_ms) for bad in _deciding(self._bad, time_ms))
        return lacks and time_ms > self._needed_after_ms and not self._has_stand_in(time_ms)

    @cached_property
    def _last_allowed_ms(self) -> float:
        """The last displaced time for which `max_runs` leaves a run."""
        if not self._spec.max_runs:
            return inf
        needed = chain.from_iterable(starmap(self._needed_times, self._windows))
        left_count = max(0, self._spec.max_runs - self._job.run_count)
        return max(islice(filter(self._is_displaced, needed), left_count), default=0)

    @cached_property
    def _withdrawn(self) -> set[int]:
        """The needed times that had a run or a backfill, until bad calendars excluded them."""
        if not self._bad_calendars:
            return set()
        left_out = (each for each in self._left_out if self._has_time(self._owed, each))
        return {*self._cancelled_as_excluded(), *left_out}

    @cached_property
    def _rolled_back_calendars(self) -> list[Version]:
        return self.rolled_back(self._skipping)

    @cached_property
    def _bad_calendars(self) -> list[Version]:
        return self._rolled_back_calendars if self._owed.schedules else []

    def _skipping(self, spec: JobSpec) -> object:
        return self._state.calendars_of(spec) if spec.on_excluded is OnExcluded.SKIP else ()

    @cached_property
    def _left_out(self) -> list[int]:
        """The first times that bad calendars took from the job's backfills."""
        state, spec = self._state, self._spec
        times = chain.from_iterable(
            zip(self._backfill_times(bad), repeat(bad.spec)) for bad in self._rolled_back_calendars
        )
        with suppress(BadSchedule):
            first = islice(times, COMPARED_MAX)
            found = {each for each, bad in first if is_excluded(state, bad, each)}
            return sorted(each for each in found if not is_excluded(state, spec, each))
        return []

    def _backfill_times(self, bad: Version) -> Iterator[int]:
        """The times that backfills passed while a version lasted, or whose runs it withdrew."""
        state, job = self._state, self._job
        for run in state.ordinary_runs(job.name):
            is_withdrawn = run.cause is Cause.BACKFILL and run.stage.disposal is Disposal.WITHDRAW
            if is_withdrawn and run.end_index >= bad.start_index and run.nominal_time_ms:
                yield from self._times(self._spec, run.nominal_time_ms, run.nominal_time_ms)
        for from_ms, to_ms in backfill.passed_again(state, job, bad.after_ms, bad.end_index):
            yield from self._times(self._spec, from_ms, to_ms)

    def _cancelled_as_excluded(self) -> list[int]:
        """The earlier times whose waiting runs were cancelled because of those calendars."""
        state, name = self._state, self._job.name
        if not self._bad_calendars:
            return []
        stored = (run.nominal_time_ms for run in state.ordinary_runs(name))
        times = {*filter(None, stored), *state.retention.of(name).times()}
        results = ResultReader(state, self._job)
        with suppress(BadSchedule):
            return [
                each
                for each in sorted(times)[-COMPARED_MAX:]
                if results.at(each) is RunState.CANCELLED
                and any(is_excluded(state, bad.spec, each) for bad in self._bad_calendars)
                and any(self._times(self._owed, each, each))
                and undone.entry_at(state, name, each) is None
            ]
        return []

    @cached_property
    def _owed(self) -> JobSpec:
        """The definition, with only the schedules whose times no later one makes up for."""
        if self._spec.needs_every_time:
            return self._spec
        one_off = (each for each in self._spec.schedules if each.kind is ScheduleKind.AT)
        return replace(self._spec, schedules=tuple(one_off))

    @cached_property
    def _needed_after_ms(self) -> float:
        """A schedule that the job never had owes only the times since its work began to wait."""
        if self.is_return:
            return 0
        runs = (self._state.runs[name] for name in unfinished(self._state, self._job.name))
        times = (run.covers_from_ms for run in runs if self.reason(run))
        return min(filter(None, times), default=inf)

    def _has_stand_in(self, time_ms: int) -> bool:
        """Whether a time is the only one of its day, and another time does that day's work."""
        if time_ms not in self._daily_lacked:
            return False
        day = days.of_scheduled(self._spec, time_ms)
        if not dates.day_params(self._spec):
            return day in self._covered_days or self._daily_lacked[time_ms] < len(self._stand_ins)
        others = (each for each in self._within_a_day(self._spec, time_ms) if each != time_ms)
        return day in {*self._covered_days, *(days.of_scheduled(self._spec, ms) for ms in others)}

    @cached_property
    def _covered_days(self) -> set[date]:
        """The days that runs of other schedules have done, or will do. Not for `_stand_ins`."""
        results, found = ResultReader(self._state, self._job), self._earlier_days()
        for bad in self._bad:
            is_daily = self._is_daily(bad)
            if is_daily and not dates.day_params(self._spec):
                continue
            with suppress(BadSchedule):
                times = self._times(bad.spec, bad.after_ms + 1, bad.until_ms)
                for each in islice(times, COMPARED_MAX):
                    is_kept = is_daily and self._has_only_moved(bad.spec, each)
                    if is_kept or results.at(each) in (RunState.SUCCEEDED, RunState.LEASED):
                        found.add(days.of_scheduled(bad.spec, each))
        return found

    def _earlier_days(self) -> set[date]:
        """The days that kept a time from before the bad schedules, when an edit moved theirs."""
        first = self._bad[-1]
        moves = first.spec.moves or Moves()
        earlier = (each for each in moves.kept if each.time_s * SECOND_MS <= first.after_ms)
        return {date.fromisoformat(each.day) for each in earlier}

    @cached_property
    def _lacked(self) -> list[int]:
        """The first times that a job needs, and did not get from its bad schedules."""
        pairs = ((bad, self._owed, bad.spec) for bad in reversed(self._bad))
        return self._unshared(pairs)

    @cached_property
    def _daily_lacked(self) -> dict[int, int]:
        """Numbers those of `_lacked` that are the only time of their day."""
        written = replace(self._spec, schedules=self._spec.written_schedules)
        daily = (each for each in self._lacked if self._is_alone(written, each))
        return {time_ms: place for place, time_ms in enumerate(daily)}

    @cached_property
    def _stand_ins(self) -> set[int]:
        """One time of a bad daily schedule for each daily time that it lacked, earliest first."""
        daily = [bad for bad in reversed(self._bad) if self._is_daily(bad)]
        extra = self._unshared((bad, bad.spec, self._spec) for bad in daily)
        return set(extra[: len(self._daily_lacked)])

    def _unshared(self, pairs: Iterable[tuple[Version, JobSpec, JobSpec]]) -> list[int]:
        """The first times that one definition has and another lacks, while each version lasted."""
        times = chain.from_iterable(
            zip(self._times(one, bad.after_ms + 1, bad.until_ms), repeat(other))
            for bad, one, other in pairs
        )
        with suppress(BadSchedule):
            first = islice(times, COMPARED_MAX)
            return [each for each, other in first if not any(self._times(other, each, each))]
        return []

    def _is_daily(self, bad: Version) -> bool:
        with suppress(BadSchedule):
            first_ms = next(self._times(bad.spec, bad.after_ms + 1, bad.until_ms), None)
            return first_ms is not None and self._is_alone(bad.spec, first_ms)
        return False

    def _is_beyond_limit(self, period: Period) -> bool:
        """Whether all the times of a period are among the last ones, which exceed `max_runs`."""
        most = min(self._excess_count, TIMES_MAX)
        with suppress(BadSchedule):
            since = self._times(self._spec, period.from_ms, self._job.mark_time_ms)
            return most > 0 and 0 < len(list(islice(since, most + 1))) <= most
        return False

    def _version_of(self, period: Period) -> Version | None:
        """The bad version that decided the last time of a period, if bad ones decided them all."""
        if not self._bad or period.from_ms <= self._bad[-1].after_ms:
            return None
        found = (each for each in self._bad if each.after_ms < period.to_ms <= each.until_ms)
        return next(found, None)

    def _is_surplus(self, period: Period) -> bool:
        if (bad := self._version_of(period)) is None:
            return False
        with suppress(BadSchedule):
            is_wanted = any(self._times(self._spec, period.from_ms, period.to_ms))
            return not (is_wanted or self._has_only_moved(bad.spec, period.to_ms))
        return False

    def _has_only_moved(self, bad: JobSpec, time_ms: int) -> bool:
        """Whether a time is a job's only one for a day that the job still needs."""
        if not any(param.today_zone is not None for param in self._spec.params):
            return time_ms in self._stand_ins
        return self._is_alone(bad, time_ms) and any(self._within_a_day(self._spec, time_ms))

    def _is_alone(self, spec: JobSpec, time_ms: int) -> bool:
        return len(list(islice(self._within_a_day(spec, time_ms), 2))) <= 1

    def _within_a_day(self, spec: JobSpec, time_ms: int) -> Iterator[int]:
        return self._times(spec, time_ms - _SAME_DAY_MS, time_ms + _SAME_DAY_MS)

    def _has_own_row(self, time_ms: int) -> bool:
        """Whether a time is on the list as a displaced one, or is about to be."""
        if is_excluded(self._state, self._spec, time_ms) or not self._has_time(self._owed, time_ms):
            return False
        if self._is_in_displaced_row(time_ms):
            return self._is_displaced(time_ms)
        return self._has_room and self._is_unlisted(time_ms)

    @cached_property
    def _has_room(self) -> bool:
        return displaced.room(self._state, self._job) > 0

    def _is_replaced(self, period: Period) -> bool:
        """Whether all the current schedule's times in a longer period have rows of their own."""
        with suppress(BadSchedule):
            times = self._times(self._spec, period.from_ms, period.to_ms)
            wanted = list(islice(times, COMPARED_MAX + 1))
            is_known = period.from_ms < period.to_ms and len(wanted) <= COMPARED_MAX
            return is_known and all(map(self._has_own_row, wanted))
        return False

    def _wanted_pieces(self, entry: Entry, period: Period, room: int) -> tuple[Period, ...]:
        """The times of an entry that both schedules have. Empty if the entry stays as it is."""
        bad = self._version_of(period)
        if bad is None or period.from_ms == period.to_ms:
            return ()
        try:
            times = self._times(self._spec, period.from_ms, period.to_ms)
            wanted = list(islice(times, max(0, room) + 1))
            table = windows.timetable(self._job, bad.spec)
            shared = [each for each in wanted if any(table.between(each - 1, each))]
        except BadSchedule:
            return ()
        if len(wanted) > room or not all(map(self._has_own_row, set(wanted) - set(shared))):
            return ()  # The list has no room for them, or its times stand in for others.
        if entry.is_exact and len(shared) == period.count:
            return ()
        return tuple(single(time_ms) for time_ms in shared if entry.has(time_ms))

    def _has_time(self, spec: JobSpec, time_ms: int) -> bool:
        return any(self._times(spec, time_ms, time_ms))

    def _times(self, spec: JobSpec, from_ms: int, to_ms: int) -> Iterator[int]:
        if spec.schedules:
            yield from windows.timetable(self._job, spec).between(from_ms - 1, to_ms)


def _deciding(bad: list[Version], time_ms: int) -> Iterator[Version]:
    return (each for each in bad if each.after_ms < time_ms <= each.until_ms)


def _joined(intervals: list[Interval]) -> list[Interval]:
    """Sorts intervals, and merges those that overlap or touch."""
    joined: list[Interval] = []
    for from_ms, to_ms in sorted(intervals):
        if joined and from_ms <= joined[-1][1] + 1:
            first_ms, last_ms = joined.pop()
            joined.append((first_ms, max(last_ms, to_ms)))
        else:
            joined.append((from_ms, to_ms))
    return joined


def _bad_versions(
    history: list[Version], spec: JobSpec, since_index: int, setting: Setting
) -> list[Version]:
    """The newest versions in which a setting differs from that of `spec`, newest first."""
    earlier = list(dropwhile(lambda each: setting(each.spec) == setting(spec), history))
    if not earlier or earlier[0].end_index <= since_index:
        return []
    others = list(takewhile(lambda each: setting(each.spec) != setting(spec), earlier))
    if len(others) < len(earlier):
        return others  # The job has gone back to the setting from before all of them.
    last = setting(others[0].spec)
    return list(takewhile(lambda each: setting(each.spec) == last, others))


def versions(state: State, job: Job, now_ms: int) -> Iterator[Version]:
    """A job's versions, newest first. The current one is taken to end now."""
    until_ms = max(job.mark_time_ms, state.time_ms, now_ms)
    yield Version(job.template, job.version_mark_time_ms, until_ms, job.version, state.index + 1)
    end_index = job.version
    for each in reversed(state.ledger[job.name].spans):
        spec = state.definition(job.name, each.version)
        yield Version(spec, each.from_ms, each.until_ms, each.version, end_index)
        end_index = each.version
