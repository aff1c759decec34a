"""Remembers the upstream times that a follower still awaits when a deploy removes it.

A follower that returns must list each upstream run that ended meanwhile (missed_followers.py). The
upstream job's history may have dropped such a run by then. Its result is still known, but not when
it ended, so nothing would show whether the follower had run after it.

The removal therefore stores the scheduled times that have yet to succeed. Any of them that has
succeeded by the return has done so in between.
"""

from collections.abc import Iterator
from itertools import chain, islice

from tocsin_node.core.model import Awaited, Job, Period, RunState, is_rerun_name, utc_name
from tocsin_node.core.model.periods import single
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import after_results
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import unfolded
from tocsin_node.planning import outdated, windows

AWAITED_SCHEMA = 14  # below it, a removal cannot carry these times
TIMES_MAX = 100  # for each upstream job


def at_removal(state: State, follower: Job, now_ms: int) -> tuple[Awaited, ...]:
    """What to store with a job's retirement or deletion. A retired job keeps what it had then."""
    if state.schema < AWAITED_SCHEMA:
        return ()
    if holds.is_retired(state, follower.name):
        earlier = state.pauses[follower.name].awaited
        return tuple(each for each in earlier if not _was_followed(state, follower.name, each))
    found: list[Awaited] = []
    for name in dict.fromkeys(each.job for each in follower.template.after):
        upstream = state.job(name)
        if upstream is None or not upstream.template.schedules:
            continue
        if RunState.SUCCEEDED in dependants.followed_ends(follower.template, name):
            periods = islice(_unfinished(state, upstream, now_ms), TIMES_MAX)
            by_time = {period.nominal_time_ms: period for period in periods}
            found += (Awaited(name, period) for period in by_time.values())
    return tuple(found)


def evicted_successes(
    state: State, follower: str, upstream: Job, awaited: tuple[Awaited, ...]
) -> Iterator[Period]:
    """The awaited times of one upstream job that have succeeded, and whose runs are gone."""
    results = ResultReader(state, upstream)
    for each in awaited:
        time_ms = each.period.nominal_time_ms
        if each.job != upstream.name or f"{upstream.name}/{utc_name(time_ms)}" in state.runs:
            continue
        if results.at(time_ms) is RunState.SUCCEEDED and not _was_followed(state, follower, each):
            yield each.period


def _was_followed(state: State, follower: str, awaited: Awaited) -> bool:
    """A run can succeed while the removal is on its way to the log."""
    results = after_results.of(state, follower, awaited.job)
    return results.at(awaited.period.nominal_time_ms) is not None


def _unfinished(state: State, job: Job, now_ms: int) -> Iterator[Period]:
    """The times that have an unfinished run, are listed, or wait for a resume or in a backlog."""
    runs = (state.runs[name] for name in outdated.unfinished(state, job.name))
    scheduled = (run for run in runs if not is_rerun_name(run.name))
    unfired = windows.timetable(job).between(job.mark_time_ms, now_ms)
    return chain(
        filter(None, (run.origin.period for run in scheduled)),
        _listed(state, job),
        map(single, unfired),
    )


def _listed(state: State, job: Job) -> Iterator[Period]:
    for entry in unfolded(undone.entries(state, job.name)):
        if entry.period is None or entry.is_count:
            continue
        if entry.run:
            yield entry.period
            continue
        # The schedule may have changed since, but the row's ends are certainly among its times.
        first_ms, last_ms = entry.bounds_ms
        between = windows.timetable(job).between(first_ms, last_ms - 1)
        yield from map(single, chain((first_ms, last_ms), between))
