"""Adds to a `recovered` event the job's work that remains failed, and the jobs that need it.

The state machine cannot evaluate schedules, so the upstream times that a run needs are estimated
from the times in the ledger and in stored runs. planning/needs.py computes them exactly.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import SCHEDULED_CAUSES, Event, Job, RunState, namespace_of
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.results import failed_times
from tocsin_node.core.store.state import State

LISTED_MAX = 10  # the most failed times, and the most jobs, that one event lists


def added_to(state: State, event: Event) -> Event:
    """Returns the event with its job's failed runs and times, and the jobs that need those times.

    Only jobs in the namespace of the event's job are listed, because the subscriber may lack access
    to other namespaces.
    """
    if state.schema < schemas.FAILED_TIMES_IN_EVENTS:
        return event
    if state.schema >= schemas.FAILED_RUNS_IN_EVENTS:
        event = replace(
            event,
            failed_run_count=failed_runs.count(state, event.job),
            failed_run_time_ms=failed_runs.last_end_ms(state, event.job),
        )
    if state.schema >= schemas.UNDONE_WORK:
        event = replace(event, undone_count=undone.count(state, event.job))
    times, inherited = failed_times(state, event.job), _failed_after(state, event.job)
    newest = sorted({ms for each in (times, *inherited) for ms in each[-LISTED_MAX:]})
    if not newest:
        return event
    namespace = namespace_of(event.job)
    blocked = (
        name
        for name in sorted(state.needed_by.get(event.job, ()))
        if namespace_of(name) == namespace
        and any(
            bisect_right(times, after_ms) < bisect_right(times, until_ms)
            for after_ms, until_ms in _open_windows(state, state.jobs[name], event.job)
        )
    )
    return replace(
        event,
        failed_times_ms=tuple(newest[-LISTED_MAX:]),
        failed_time_count=len(times) + sum(map(len, inherited)),
        needed_by=tuple(islice(blocked, LISTED_MAX)),
    )


def _failed_after(state: State, job: str) -> list[range]:
    """The recent times that a job inherited through `after`, and whose last run failed."""
    if state.schema < schemas.REPORTS_OPEN_TIMES:
        return []
    from_ms = state.time_ms - state.limits.ledger_window_ms
    rows = (row for each in state.retention.of(job).after for row in each.series)
    return [row.between(from_ms, row.last_ms) for row in rows if row.result is RunState.FAILED]


def _open_windows(state: State, job: Job, upstream: str) -> Iterator[tuple[int, int]]:
    """Yields the intervals of `upstream`'s times that waiting or future runs of `job` need.

    Each interval excludes its start and includes its end.
    """
    need = next(each for each in job.template.needs if each.job == upstream)
    waiting = list(needs.waiting_runs(state, job.name))
    if need.only_last:
        times = _known_times(state, upstream) if waiting else []
        for run in waiting:
            until_ms = (run.covers_to_ms or 0) + need.offset_ms
            if at := bisect_right(times, until_ms + need.same_day * needs.slack_ms(need)):
                yield times[at - 1] - 1, times[at - 1]
        return
    times = sorted([job.create_time_ms, *_known_times(state, job.name)])
    if not job.finished:
        yield times[-1] + need.offset_ms, state.time_ms
    for run in waiting:
        if at := bisect_left(times, run.covers_from_ms or 0):
            after_ms = run.stage.released_to_ms or times[at - 1]
            yield after_ms + need.offset_ms, (run.covers_to_ms or 0) + need.offset_ms


def _known_times(state: State, job: str) -> list[int]:
    """The last nominal time of each of a job's ledger ranges and stored runs, sorted."""
    runs = state.ordinary_runs(job)
    times = [run.covers_to_ms or 0 for run in runs if run.cause in SCHEDULED_CAUSES]
    return sorted(times + [kept.to_ms for kept in state.ledger[job].ranges])
