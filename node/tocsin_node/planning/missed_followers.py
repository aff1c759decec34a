"""Finds the upstream runs that a job was due to follow, and that a deploy kept from starting it.

There is one rule: each upstream run that ends while the job does not follow it becomes a row of
the job's gap, which only `job repair --gap` runs. Another job may have done that work, and the
deploy may have been meant to end it, so a person must decide.

Nothing is recorded when such a run ends. The leader adds the rows with the deploy that shows them
to be missing:

    The deploy                             Lists the upstream runs that
    brings back a removed job              ended while it was absent
    puts an upstream job back in `after`   ended while `after` lacked it
    takes an upstream job out of `after`   have yet to succeed, and were due

The upstream job's stored runs are the evidence. If older ones have been evicted, a further row
counts as unknown work. A removed job's consecutive times share a row instead (gaps.py), which needs
no stored runs. A retired job's runs are deleted with it, so its record keeps their times.
A removed follower keeps the earlier times that it still awaited (awaited.py).
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, takewhile
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core import dates
from tocsin_node.core.model import (
    Awaited,
    Cause,
    Job,
    JobSpec,
    Outcome,
    Period,
    Run,
    RunState,
    utc_name,
)
from tocsin_node.core.model.periods import single
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.by_request import recreating
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.hooks import on_end
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import dependants, unrepaired
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import after_results
from tocsin_node.core.store.last_runs import EvictedRun, last_finished
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, LateSuccess, split_of, unfolded
from tocsin_node.planning import awaited, deletions, outdated, surplus, windows
from tocsin_node.planning.gaps import Gap
from tocsin_node.planning.surplus import Surplus, Version

FOUND_MAX = 2_000  # runs of one upstream job; beyond that, their count is a lower bound
GAP_ROWS_SCHEMA = 14  # below it, neither an edit nor a deletion can carry what these rows need
LATE_MAX = 100  # the successes that the record of a deleted job keeps


class Edit(NamedTuple):
    """What an edit of `after` changes in its job's gap."""

    gap: tuple[Entry, ...] = ()
    reattached: tuple[str, ...] = ()  # the rows to drop, because their upstream run now starts it


class _Rows:
    """Collects the new rows of one job, within the bound of its list.

    Args:
        blank: an entry without a period, of which the rows are copies. An edit's has no reason.
        needs_times: otherwise a later run makes up for the followers of scheduled runs.
    """

    def __init__(
        self, state: State, job: str, spec: JobSpec, blank: Entry, *, needs_times: bool
    ) -> None:
        self._state, self._job, self._spec = state, job, spec
        self._blank = replace(
            blank,
            cause=Cause.AFTER,
            split=split_of(spec),
            is_missed_follower=True,
            has_own_series=state.schema >= GAP_ROWS_SCHEMA,
        )
        self._needs_times = needs_times
        self._listed = undone.entries(state, job)
        self._known = {entry.upstream for entry in self._listed if entry.is_missed_follower}
        self._found: list[Entry] = []
        self._is_partial = False

    def add(self, runs: Iterable[Run], *, is_detached: bool = False) -> bool:
        """Adds the followers of runs. Returns whether any is new.

        Args:
            is_detached: they follow a success that is still to come.
        """
        wanted = (run for run in runs if self._needs_times or run.origin.period is None)
        entries = (self._entry(run, is_detached) for run in wanted if run.name not in self._known)
        new = (entry for entry in entries if entry.run not in self._state.runs)
        before = len(self._found)
        self._found += islice(new, FOUND_MAX)
        return len(self._found) > before

    def add_ended(
        self,
        upstream: Job,
        is_in_absence: Callable[[Run | EvictedRun], bool],
        is_missed: Callable[[Run], bool],
        *,
        lacks_successes: bool,
    ) -> None:
        """Adds the followers of an upstream job's runs that ended in an absence.

        Args:
            lacks_successes: no other row has the successes of that absence.
        """
        ends = dependants.followed_ends(self._spec, upstream.name)
        ended = filter(is_in_absence, _ended_runs(self._state, upstream.name))
        has_new = self.add(run for run in ended if run.state in ends and is_missed(run))
        # Successes are evicted first, so none of the missed ones may be left.
        has_times = upstream.template.written_schedules or upstream.template.after
        lacks_successes &= RunState.SUCCEEDED in ends and (self._needs_times or not has_times)
        is_counted = any(entry.is_count for entry in self._listed)
        if has_new or (lacks_successes and not is_counted):
            self._is_partial |= _may_have_evicted(self._state, upstream, is_in_absence)

    def add_deleted(self, upstream: str, since_ms: int, times: tuple[Awaited, ...]) -> None:
        """Adds the followers of the last successes of an upstream job that was deleted too."""
        deletion = deletions.latest(self._state, upstream)
        if deletion is None or not (self._needs_times and _follows_success(self._spec, upstream)):
            return
        periods = {e.period.nominal_time_ms: e.period for e in times if e.job == upstream}
        for late in deletion.late_successes:
            if late.end_time_ms >= since_ms:
                self._add_success(upstream, deletion.uid, late.period)
            elif not late.end_time_ms and (period := periods.get(late.period.nominal_time_ms)):
                self._add_success(upstream, deletion.uid, period)

    def add_evicted(self, upstream: Job, times: tuple[Awaited, ...]) -> None:
        """Adds the followers of the times that the job awaited, if their runs are gone."""
        if self._needs_times and _follows_success(self._spec, upstream.name):
            for period in awaited.evicted_successes(self._state, self._job, upstream, times):
                self._add_success(upstream.name, upstream.uid, period)

    def add_rescheduled(self, upstream: Job, times: Gap) -> None:
        """Adds the followers of an earlier schedule's times, which `times` may lack."""
        if not _follows_success(self._spec, upstream.name):
            return
        self._known.update(entry.upstream for entry in self._found)
        results = ResultReader(self._state, upstream)
        earlier = _earlier_times(self._state, upstream, times)
        for time_ms in islice(earlier, undone.ENTRIES_MAX + 1):
            is_filled = any(first <= time_ms <= last for first, last in times.filled)
            if not is_filled and results.at(time_ms) is RunState.SUCCEEDED:
                self._add_success(upstream.name, upstream.uid, single(time_ms))

    def _add_success(self, upstream: str, uid: int, period: Period) -> None:
        stamp = utc_name(period.nominal_time_ms)
        entry = replace(
            self._blank,
            period=period,
            run=f"{self._job}/after-{stamp}.{uid}",
            upstream=f"{upstream}/{stamp}",
            upstream_end=RunState.SUCCEEDED,
        )
        if entry.upstream not in self._known and entry.run not in self._state.runs:
            self._found.append(entry)

    def entries(self, *, dropped_count: int = 0) -> tuple[Entry, ...]:
        """Those for which the list has no room become a count, which still shows their times.

        Args:
            dropped_count: how many listed rows the same command drops.
        """
        room = max(0, undone.ENTRIES_MAX - len(self._listed) + dropped_count)
        unnamed = self._found[room:]
        if self._is_partial:
            unnamed.append(self._blank)
        if not unnamed:
            return tuple(self._found)
        return undone.counted(unnamed), *self._found[:room]

    def _name(self, upstream: Run, is_detached: bool) -> str:
        if not is_detached:
            return dependants.missed_name(self._job, self._spec, upstream)
        # The job that it follows instead can have the same uid, and so give a run the same name.
        earlier = self._state.jobs[self._job].template
        return f"{dependants.missed_name(self._job, earlier, upstream)}-detached"

    def _entry(self, upstream: Run, is_detached: bool) -> Entry:
        period, passed = upstream.origin.period, dates.passed_on(upstream)
        end = RunState.SUCCEEDED if is_detached else upstream.state
        return replace(
            self._blank,
            period=period,
            reason=self._blank.reason or f"an edit of `after` detached it from {upstream.name}",
            run=self._name(upstream, is_detached),
            upstream=upstream.name,
            upstream_end=end,
            work_id=dependants.work_id_after(upstream, end),
            is_detached=is_detached,
            upstream_dates=passed if period is None else dates.at(passed, 0),
        )


# -- a job that returns


def of_return(
    state: State,
    job: str,
    spec: JobSpec,
    blank: Entry,
    *,
    since_ms: int,
    awaited_times: tuple[Awaited, ...],
    times: Gap | None,
    needs_times: bool,
) -> tuple[Entry, ...]:
    """The rows for the upstream runs that have ended since a job's removal.

    Args:
        times: the consecutive times that get a row of their own, if there are any.
    """

    def is_in_absence(ended: Run | EvictedRun) -> bool:
        return (ended.end_time_ms or 0) >= since_ms

    def is_missed(ended: Run) -> bool:
        return times is None or not times.has(ended)

    rows = _Rows(state, job, spec, blank, needs_times=needs_times)
    for upstream in _upstream_jobs(state, spec):
        has_range = times is not None and times.upstream == upstream.name
        rows.add_ended(upstream, is_in_absence, is_missed, lacks_successes=not has_range)
        rows.add_evicted(upstream, awaited_times)
        if times is not None and has_range:
            rows.add_rescheduled(upstream, times)
        rows.add_deleted(upstream.name, since_ms, awaited_times)
    return rows.entries()


def _earlier_times(state: State, job: Job, gap: Gap) -> Iterator[int]:
    """The times within a gap that got a run from another schedule than the job has now."""
    for kept in state.ledger[job.name].ranges:
        if kept.outcome is not Outcome.RUN or kept.to_ms <= gap.after_ms:
            continue
        earlier = state.versions.get((job.name, kept.version))
        if earlier is not None and earlier.spec.schedules != job.template.schedules:
            table = windows.range_timetable(state, job, kept)
            after_ms = max(gap.after_ms, kept.from_ms - 1)
            yield from table.between(after_ms, min(gap.until_ms, kept.to_ms))


def late_successes(state: State, job: Job) -> tuple[LateSuccess, ...]:
    """The newest times that a retired job has done since, for the record of its deletion.

    An evicted run's end is unknown, and is given as 0. Its time counts only for a follower that
    still awaited it.
    """
    if state.schema < GAP_ROWS_SCHEMA or not holds.is_retired(state, job.name):
        return ()
    found = [
        LateSuccess(run.origin.period, run.end_time_ms)
        for run in _ended_runs(state, job.name)
        if run.state is RunState.SUCCEEDED and run.origin.period and run.end_time_ms
    ]
    retired_ms = state.pauses[job.name].retired_ms
    late = [each for each in found[-LATE_MAX:] if each.end_time_ms >= retired_ms]
    if _may_have_evicted(state, job, lambda ended: (ended.end_time_ms or 0) >= retired_ms):
        times = _evicted_successes(state, job, LATE_MAX - len(late))
        late += (LateSuccess(single(time_ms), 0) for time_ms in times)
    return tuple(late)


def _evicted_successes(state: State, job: Job, count: int) -> Iterator[int]:
    """Among a job's newest `count` times, those that have succeeded and whose runs are gone."""
    results, before_ms = ResultReader(state, job), job.mark_time_ms + 1
    for _ in range(count):
        time_ms = windows.decided_before(state, job, before_ms - 1)
        if time_ms is None:
            return
        is_stored = f"{job.name}/{utc_name(time_ms)}" in state.runs
        if not is_stored and results.at(time_ms) is RunState.SUCCEEDED:
            yield time_ms
        before_ms = time_ms


# -- an edit of `after`


def of_edit(state: State, job: Job, spec: JobSpec) -> Edit:
    """For a definition that is about to replace a job's. A retired job's return lists its gap."""
    if spec.after == job.template.after or holds.is_retired(state, job.name):
        return Edit()
    if state.schema < GAP_ROWS_SCHEMA:
        return Edit()
    rows = _rows_of_edit(state, job, spec, Kind.GAP)
    for upstream in _upstream_jobs(state, job.template):
        if _follows_success(job.template, upstream.name) > _follows_success(spec, upstream.name):
            rows.add(_owed_runs(state, upstream), is_detached=True)
    history = list(surplus.versions(state, job, state.time_ms))
    for upstream in _upstream_jobs(state, spec):
        _add_lapse(state, rows, job, upstream, _lapse(history, spec, upstream.name))
    reattached = tuple(
        entry.run
        for entry in undone.entries(state, job.name)
        if _follows_success(spec, entry.upstream_job)
        and outdated.lacks_upstream_success(state, entry)
    )
    return Edit(rows.entries(dropped_count=len(reattached)), reattached)


def of_rollback(state: State, job: Job, spec: JobSpec, judge: Surplus) -> tuple[Entry, ...]:
    """During an upgrade, an edit cannot add rows yet, so `job reconcile` adds those of a lapse."""
    if state.schema >= GAP_ROWS_SCHEMA or not spec.after:
        return ()
    rows = _rows_of_edit(state, job, spec, Kind.SKIPPED)
    bad = judge.rolled_back(attrgetter("after"))
    for upstream in _upstream_jobs(state, spec):
        _add_lapse(state, rows, job, upstream, bad)
    return rows.entries()


def _rows_of_edit(state: State, job: Job, spec: JobSpec, kind: Kind) -> _Rows:
    blank = Entry(kind, None, state.time_ms, uid=job.uid)
    needs_times = spec.latest_only is not True and not (
        undone.is_latest_only(state, job)
        and undone.is_latest_only(state, replace(job, template=spec))
    )
    return _Rows(state, job.name, spec, blank, needs_times=needs_times)


def _follows_success(spec: JobSpec, upstream: str) -> bool:
    return RunState.SUCCEEDED in dependants.followed_ends(spec, upstream)


def _owed_runs(state: State, job: Job) -> Iterator[Run]:
    """A job's runs that are due or listed. One that was evicted is rebuilt, but not stored."""
    listed = (entry for entry in unfolded(undone.entries(state, job.name)) if _is_owed_run(entry))
    runs = {
        entry.run: state.runs.get(entry.run) or recreating.pending(state, job, entry)
        for entry in islice(listed, FOUND_MAX)
    }
    names = chain(outdated.unfinished(state, job.name), failed_runs.names(state, job.name))
    others = (state.runs[name] for name in names if name not in runs)
    for run in chain(runs.values(), others):
        if run.is_for_later(state.time_ms) or run.awaits_delay(state.time_ms):
            continue
        if not (run.origin.only or offboarding.is_earlier(state, run)):
            yield run


def _is_owed_run(entry: Entry) -> bool:
    return bool(entry.run) and not (entry.quiet or entry.latest_only)


def _lapse(history: list[Version], spec: JobSpec, upstream: str) -> list[Version]:
    """The newest versions, if they followed less of a job than both `spec` and the one before."""
    ends = dependants.followed_ends(spec, upstream)

    def follows_less(version: Version) -> bool:
        return not ends <= dependants.followed_ends(version.spec, upstream)

    lapse = list(takewhile(follows_less, history))
    return lapse if len(lapse) < len(history) else []


def _add_lapse(state: State, rows: _Rows, job: Job, upstream: Job, lapse: list[Version]) -> None:
    if not lapse:
        return

    def is_in_lapse(ended: Run | EvictedRun) -> bool:
        return lapse[-1].start_index < ended.end_index < lapse[0].end_index

    def is_missed(ended: Run) -> bool:
        version = next(each for each in lapse if each.start_index <= ended.end_index)
        was_followed = ended.state in dependants.followed_ends(version.spec, ended.job)
        return not was_followed and _is_owed(state, job, version.spec, ended)

    lacks_successes = not all(_follows_success(each.spec, upstream.name) for each in lapse)
    rows.add_ended(upstream, is_in_lapse, is_missed, lacks_successes=lacks_successes)


def _is_owed(state: State, job: Job, then: JobSpec, ended: Run) -> bool:
    """Whether the follower's work is neither dismissed, listed nor done after another run."""
    if (period := ended.origin.period) is None:
        return (ended.end_time_ms or 0) >= state.runs_dismissed_until_ms(job.name)
    time_ms = period.nominal_time_ms
    if unrepaired.is_dismissed(state, job.name, time_ms):
        return False
    if undone.entry_at(state, job.name, time_ms, ended.job) is not None:
        return False
    sources = ended.job, *(each.job for each in then.after)
    results = (after_results.of(state, job.name, source).at(time_ms) for source in sources)
    return not any(each and each.result is RunState.SUCCEEDED for each in results)


# -- the upstream jobs' stored runs


def _upstream_jobs(state: State, spec: JobSpec) -> Iterator[Job]:
    return filter(None, map(state.job, dict.fromkeys(each.job for each in spec.after)))


def _ended_runs(state: State, job: str) -> Iterator[Run]:
    own = state.run_indexes.get(job)
    for run in map(state.runs.__getitem__, chain(own.done, own.failed) if own else ()):
        if on_end.has_followers(run) and not offboarding.is_earlier(state, run):
            yield run


def _may_have_evicted(
    state: State, job: Job, is_in_period: Callable[[Run | EvictedRun], bool]
) -> bool:
    """Whether a job's history is full, and begins within the period."""
    last = last_finished(state, job.name)
    if last is None or not is_in_period(last):
        return False
    own = state.run_indexes.get(job.name)
    if own is None or isinstance(last, EvictedRun):
        return True
    is_full = (
        len(own.done) + len(own.failed) >= (job.template.keep_runs or state.limits.runs_per_job)
        or len(state.finished) >= state.limits.finished_runs
    )
    return is_full and all(is_in_period(state.runs[name]) for name in own.done)
