"""Names the times of a merged run; core/rules/pipelines/merged_periods.py has the reason."""

from collections.abc import Iterator
from datetime import datetime, time, timedelta
from itertools import islice
from typing import NamedTuple

from tocsin_node.core import dates, schemas
from tocsin_node.core.command import SplitPeriod
from tocsin_node.core.model import (
    DAY_MS,
    SECOND_MS,
    Job,
    MergedPeriod,
    Origin,
    Outcome,
    Period,
    Run,
    periods,
)
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.store.state import State
from tocsin_node.planning import days, windows
from tocsin_node.planning.exclusions import COUNT_EXACT_MAX, is_excluded
from tocsin_node.schedule import BadSchedule, Timetable

PIECES_MAX = 100  # of one command
SAMPLED_MAX = 10  # the times that show whether a schedule is due more than once a day
SAMPLED_MS = 8 * DAY_MS


def loses_times(state: State, name: str) -> bool:
    """Whether it matters that a run's handler has read its own time, but not its period.

    A frequent job is expected to skip ahead, unless its times were merged only for sharing a day.
    """
    run = _whole_run(state, name)
    if run is None or state.schema < schemas.FOLLOWS_EACH_DAY:
        return False
    period, job = run.origin.period, state.jobs[run.job]
    if period is None or job.template.latest_only:
        return False
    if run.origin.day_start_ms:
        return True
    return period.count > 1 and _is_at_most_daily(_source(state, job, run.origin), period)


def _whole_run(state: State, name: str) -> Run | None:
    run = state.runs.get(name)
    if run is None or run.origin.child is None:
        return run
    return state.runs.get(run.origin.child.parent)


def _is_at_most_daily(source: Job | None, period: Period) -> bool:
    if source is None:
        return period.to_ms - period.from_ms >= DAY_MS
    try:
        times = windows.timetable(source).between(period.from_ms - 1, period.from_ms + SAMPLED_MS)
        sampled = [days.of_scheduled(source.template, each) for each in islice(times, SAMPLED_MAX)]
    except BadSchedule:
        return True
    return len(set(sampled)) == len(sampled)


def _source(state: State, job: Job, origin: Origin) -> Job | None:
    """The job whose schedule had a run's times."""
    if not origin.upstream:
        return job
    name, run = origin.upstream.rpartition("/")[0], state.runs.get(origin.upstream)
    for _ in range(dates.DEPTH_MAX):
        upstream = state.jobs.get(name)
        if run is not None and run.upstream:
            name, run = run.upstream.rpartition("/")[0], state.runs.get(run.upstream)
        elif run is None and upstream is not None and _only_follows(upstream):
            name = upstream.template.after[0].job
        else:
            return upstream
    return None


def _only_follows(job: Job) -> bool:
    return bool(job.template.after) and not job.template.schedules


def next_step(state: State, job: Job) -> SplitPeriod:
    """The command for the next pieces of a job's oldest merged period."""
    merged = state.merged_periods[job.name][0]
    pieces = tuple(islice(_pieces(state, job, merged), PIECES_MAX + 1))
    is_last = len(pieces) <= PIECES_MAX
    return SplitPeriod(job.name, merged.run, merged.after_ms, pieces[:PIECES_MAX], is_last)


def _pieces(state: State, job: Job, merged: MergedPeriod) -> Iterator[Period]:
    """Each time of a run that has run, and otherwise the times of each day."""
    period = merged.origin.period
    assert period is not None, f"{merged.run} has no scheduled time"
    times = _CoveredTimes(state, _source(state, job, merged.origin), period)
    after_ms = merged.after_ms
    while (first_ms := times.next_after(after_ms)) is not None:
        until_ms = first_ms if merged.has_run else _end_of_day_ms(state, job, merged, first_ms)
        if first_ms == period.from_ms and period.to_ms <= until_ms:
            yield period
            return
        yield times.between(first_ms, until_ms)
        after_ms = until_ms


def _end_of_day_ms(state: State, job: Job, merged: MergedPeriod, time_ms: int) -> int:
    """The last instant that gives a follower the same day as one of its upstream times."""
    spec, origin = job.template, merged.origin
    upstream = dependants.dates_at(state, origin.upstream.rpartition("/")[0], time_ms)
    upstream = upstream or dates.at(origin.upstream_dates, time_ms)
    own = [dates.of_param(spec, param, time_ms, upstream) for param in dates.day_params(spec)]
    ends_ms = []
    for each in own or upstream[:1]:
        if each.day:
            return time_ms  # An edit has kept this time for another day than that of its zone.
        zone = days.zone_named(spec, each.zone)
        following = zone.local(time_ms // SECOND_MS).date() + timedelta(days=1)
        ends_ms.append(
            int(datetime.combine(following, time.min, zone.info).timestamp()) * SECOND_MS
        )
    return min(ends_ms, default=time_ms + 1) - 1


class _Stretch(NamedTuple):
    """The times of one timetable in (after_ms, until_ms]."""

    table: Timetable
    after_ms: int
    until_ms: int


class _CoveredTimes:
    """The times of a period. Its ends and its own time are known even if its schedule is gone."""

    def __init__(self, state: State, source: Job | None, period: Period) -> None:
        self._state, self._source, self._period = state, source, period
        self._known_ms = {period.from_ms, period.nominal_time_ms, period.to_ms}
        self._stretches: list[_Stretch] = []
        if source is not None and periods.is_known(period):
            self._stretches = list(_stretches(state, source, period))

    def next_after(self, after_ms: int) -> int | None:
        found = [each for each in self._known_ms if each > after_ms]
        for table, from_ms, until_ms in self._stretches:
            times = table.between(max(after_ms, from_ms), until_ms)
            if (time_ms := next(filter(self._is_covered, times), None)) is not None:
                return min([*found, time_ms])
        return min(found, default=None)

    def between(self, first_ms: int, last_ms: int) -> Period:
        """The period of the times from one of them up to an instant."""
        found = {first_ms, *(each for each in self._known_ms if first_ms <= each <= last_ms)}
        for stretch in self._stretches:
            after_ms = max(first_ms, stretch.after_ms)
            until_ms = min(last_ms, stretch.until_ms)
            if until_ms <= after_ms:
                continue
            times = islice(stretch.table.between(after_ms, until_ms), COUNT_EXACT_MAX)
            latest_ms = stretch.table.latest_at_or_before(until_ms, after_ms) or first_ms
            found.update(filter(self._is_covered, (*times, latest_ms)))
        own_ms = self._period.nominal_time_ms
        nominal_ms = own_ms if own_ms in found else first_ms
        is_merged = self._period.is_merged and len(found) > 1
        return Period(nominal_ms, first_ms, max(found), len(found), is_merged)

    def _is_covered(self, time_ms: int) -> bool:
        if not periods.includes(self._period, periods.single(time_ms)):
            return False
        source = self._source
        if source is None or time_ms > self._state.ledger[source.name].floor_ms:
            return True  # The ledger has told it from the times that a calendar excludes.
        return not is_excluded(self._state, source.template, time_ms)


def _stretches(state: State, source: Job, period: Period) -> Iterator[_Stretch]:
    """The schedules that decided a period. The current one stands in for those that are gone."""
    ledger, after_ms = state.ledger[source.name], period.from_ms - 1
    if after_ms < ledger.floor_ms:
        yield _Stretch(windows.timetable(source), after_ms, min(ledger.floor_ms, period.to_ms))
    for kept in ledger.ranges:
        has_run = kept.outcome in (Outcome.RUN, Outcome.COALESCED)
        if has_run and period.from_ms <= kept.to_ms and kept.from_ms <= period.to_ms:
            table = windows.range_timetable(state, source, kept)
            yield _Stretch(table, max(after_ms, kept.from_ms - 1), min(kept.to_ms, period.to_ms))
