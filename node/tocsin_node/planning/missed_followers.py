"""Finds the runs that `after` did not start, while a job was removed or had a bad definition.

Nothing records them at the time, because most such deploys are intended. The upstream job's stored
runs show them afterwards. If older ones have been evicted, a further entry counts as unknown work.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core import dates
from tocsin_node.core.model import Cause, Job, JobSpec, Run, RunState
from tocsin_node.core.model.periods import span
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.hooks import on_end
from tocsin_node.core.rules.pipelines import dependants, unrepaired
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import after_results
from tocsin_node.core.store.last_runs import EvictedRun, last_finished
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, split_of
from tocsin_node.planning.surplus import Surplus, Version

_ROLLED_BACK = "a definition that was rolled back did not follow its upstream run"


class _Missed(NamedTuple):
    """Tells which runs of its upstream jobs a job did not follow."""

    has_run: Callable[[Run], bool]
    is_in_period: Callable[[Run | EvictedRun], bool]
    has_successes_of: Callable[[Job], bool]  # all those of an upstream job in that period


def of_removal(state: State, deletion: Removed, spec: JobSpec, gap: Entry) -> list[Entry]:
    """The followers of triggered runs that a returning job has missed. Its gap has the others.

    Args:
        gap: an entry without a period, of which the results are copies.
    """
    since_ms = deletion.removal_time_ms or deletion.time_ms

    def is_in_absence(ended: Run | EvictedRun) -> bool:
        return (ended.end_time_ms or 0) >= since_ms

    def is_missed(ended: Run) -> bool:
        return ended.origin.period is None and is_in_absence(ended)

    def misses_successes(upstream: Job) -> bool:
        return not (upstream.template.written_schedules or upstream.template.after)

    return _entries(
        state, deletion.name, spec, gap, _Missed(is_missed, is_in_absence, misses_successes)
    )


def of_rollback(state: State, job: Job, spec: JobSpec, judge: Surplus) -> list[Entry]:
    """The followers that `spec` has, and that the definitions which it has replaced lacked."""
    bad = judge.rolled_back(attrgetter("after")) if spec.after else []
    if not bad:
        return []

    def is_in_bad_period(ended: Run | EvictedRun) -> bool:
        return ended.end_index > bad[-1].start_index

    def is_missed(ended: Run) -> bool:
        version = next(
            (each for each in bad if each.start_index < ended.end_index < each.end_index), None
        )
        if version is None or ended.state in dependants.followed_ends(version.spec, ended.job):
            return False
        return _is_owed(state, job, spec, version, ended)

    def misses_successes(upstream: Job) -> bool:
        followed = (dependants.followed_ends(each.spec, upstream.name) for each in bad)
        return not spec.latest_only and any(RunState.SUCCEEDED not in ends for ends in followed)

    blank = Entry(Kind.SKIPPED, None, state.time_ms, _ROLLED_BACK, uid=job.uid)
    return _entries(
        state, job.name, spec, blank, _Missed(is_missed, is_in_bad_period, misses_successes)
    )


def _is_owed(state: State, job: Job, spec: JobSpec, bad: Version, ended: Run) -> bool:
    """Whether the follower's work is neither dismissed, listed nor done after another run."""
    if (period := ended.origin.period) is None:
        return (ended.end_time_ms or 0) >= state.runs_dismissed_until_ms(job.name)
    time_ms = period.nominal_time_ms
    if spec.latest_only or unrepaired.is_dismissed(state, job.name, time_ms):
        return False
    if undone.entry_at(state, job.name, time_ms, ended.job) is not None:
        return False
    others = (after_results.of(state, job.name, each.job).at(time_ms) for each in bad.spec.after)
    return not any(each and each.result is RunState.SUCCEEDED for each in others)


def _entries(state: State, job: str, spec: JobSpec, blank: Entry, missed: _Missed) -> list[Entry]:
    known = {entry.run for entry in undone.entries(state, job)}
    is_counted = any(entry.kind is Kind.OLDER for entry in undone.entries(state, job))
    found, is_partial = list[Entry](), False
    for upstream in filter(None, map(state.job, dict.fromkeys(each.job for each in spec.after))):
        ends = dependants.followed_ends(spec, upstream.name)
        entries = (
            _entry(job, spec, blank, ended)
            for ended in _ended_runs(state, upstream.name)
            if ended.state in ends and missed.has_run(ended)
        )
        new = [each for each in entries if each.run not in known and each.run not in state.runs]
        found += new
        # Successes are evicted first, so none of the missed ones may be left.
        lacks_successes = RunState.SUCCEEDED in ends and missed.has_successes_of(upstream)
        if new or (lacks_successes and not is_counted):
            is_partial |= _may_have_evicted(state, upstream, missed.is_in_period)
    room = max(0, undone.ENTRIES_MAX - len(known))
    if unnamed_count := len(found[room:]) + is_partial:
        period = span(blank.time_ms, blank.time_ms, unnamed_count)
        return [Entry(Kind.OLDER, period, blank.time_ms), *found[:room]]
    return found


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


def _entry(job: str, spec: JobSpec, blank: Entry, ended: Run) -> Entry:
    period, passed = ended.origin.period, dates.passed_on(ended)
    return replace(
        blank,
        period=period,
        run=dependants.missed_name(job, spec, ended),
        cause=Cause.AFTER,
        upstream=ended.name,
        upstream_end=ended.state,
        upstream_dates=passed if period is None else dates.at(passed, 0),
        split=split_of(spec),
        is_missed_follower=True,
    )
