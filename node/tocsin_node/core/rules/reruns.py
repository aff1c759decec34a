"""`backfill --downstream`: also runs the jobs that need the backfilled job.

A `Rerun` record lists those "downstream" jobs and the times to run. This module stores the record,
creates the downstream runs and records how they end.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from tocsin_node.core import shares
from tocsin_node.core.command import RerunTimes
from tocsin_node.core.model import Cause, Job, Origin, Run, changed, namespace_of, new_run, utc_name
from tocsin_node.core.rerun import Rerun, RerunJob
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import capacity, checks, needs, params
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

KEPT_PER_NAMESPACE = 20  # `Rerun` records to keep for backfills that have created all their runs


def begin(state: State, request: str, jobs: tuple[RerunJob, ...]) -> None:
    """Stores the `Rerun` record of the backfill that this log entry begins, and drops old ones."""
    namespace, kept = namespace_of(jobs[0].job), 1
    for old in reversed(list(state.reruns.values())):
        if old.id in state.wide_active:
            continue
        is_own = namespace_of(old.jobs[0].job) == namespace
        kept += is_own
        is_expired = old.time_ms + state.limits.run_retention_ms < state.time_ms
        if is_expired or (is_own and kept > KEPT_PER_NAMESPACE):
            del state.reruns[old.id]
    state.reruns[state.index] = Rerun(state.index, request, state.time_ms, jobs)


def backfill_run(state: State, job: Job, time_ms: int, request: str, change: int) -> Run:
    """Returns a new run for one occurrence. A request id, if given, is added to its name."""
    origin = Origin(
        Cause.BACKFILL,
        nominal_time_ms=time_ms,
        due_time_ms=state.time_ms,
        create_time_ms=state.time_ms,
        create_index=state.index,
        covers_from_ms=time_ms,
        covers_to_ms=time_ms,
        covers_count=1,
        rerun=change if change in state.reruns else 0,
    )
    suffix = f"~{request}" if request else ""
    return new_run(job, f"{job.name}/{utc_name(time_ms)}{suffix}", origin)


def unfinished(state: State, change: int, job: str) -> Iterator[Run]:
    """The unfinished runs of a job that belong to the `--downstream` backfill with id `change`."""
    names = (*state.pending.get(job, ()), *state.active.get(job, ()))
    return (run for run in map(state.runs.__getitem__, names) if run.origin.rerun == change)


def downstream_runs(state: State, change: int) -> list[str]:
    """The unfinished runs that a backfill has created for its downstream jobs."""
    parts = state.reruns[change].jobs[1:] if change in state.reruns else ()
    return [run.name for part in parts for run in unfinished(state, change, part.job)]


def remaining(state: State, change: int) -> list[RerunJob]:
    """The downstream jobs that still exist and have runs to create."""
    rerun = state.reruns.get(change)
    return [
        part
        for part in (rerun.jobs[1:] if rerun is not None else ())
        if part.created < part.count
        and (job := state.job(part.job)) is not None
        and job.uid == part.uid
    ]


def params_refusal(state: State, name: str) -> Rejected | None:
    """Rejects a backfill of a job with a required parameter, as backfills use the defaults."""
    job = state.job(name)
    if state.schema < 7 or job is None or not (param := params.required(job.template)):
        return None
    message = f"job {name} requires the parameter {param}; give it a default to backfill the job"
    return Rejected(Reason.PARAMS_CHANGED, message, {"job": name})


def room(state: State, job: str, time_ms: int, wanted: int) -> int:
    """How many of `wanted` backfill runs, from `time_ms` on, may be created now."""
    if params_refusal(state, job) is not None:
        return 0
    free = capacity.room(state, shares.PENDING_RUNS, namespace_of(job))
    return wanted if free >= wanted or needs.may_be_awaited(state, job, time_ms) else free


def rerun_times(state: State, command: RerunTimes) -> Result:
    change = state.wide_active.get(command.change)
    part = next((p for p in remaining(state, command.change) if p.job == command.job), None)
    if change is None or part is None or part.created != command.created:
        return Rejected(Reason.STALE_PLAN, f"backfill {command.change} has moved on")
    if (refused := params_refusal(state, part.job)) is not None:
        return refused
    rerun, end = state.reruns[change.id], min(part.created + command.count, part.count)
    for at in range(part.created, end):
        run = backfill_run(state, state.jobs[part.job], part.time_at(at), rerun.request, change.id)
        if (old := state.runs.get(run.name)) is None:
            put_run(state, run)
        else:
            reuse(state, change.id, old)
    rerun = state.reruns[change.id]
    state.reruns[change.id] = rerun.with_job(replace(rerun.of_job(part.job) or part, created=end))
    state.put_wide(replace(change, done=change.done + end - part.created))
    return Applied()


def reuse(state: State, change: int, run: Run) -> None:
    """Makes an existing run count as part of backfill `change`.

    An earlier backfill with the same request id created the run, so this one cannot create a run of
    that name. Without this, its downstream runs would wait forever.
    """
    if state.schema < 7 or change not in state.reruns:
        return
    if checks.ended(run):
        _record(state, change, run)
    else:
        origin = replace(run.origin, rerun=change)
        put_run(state, changed(replace(run, origin=origin), revision=state.index))


def run_ended(state: State, run: Run) -> None:
    _record(state, run.origin.rerun, run)


def _record(state: State, change: int, run: Run) -> None:
    rerun = state.reruns.get(change)
    part = None if rerun is None else rerun.of_job(run.job)
    if rerun is not None and part is not None and part.uid == run.uid:
        state.reruns[rerun.id] = rerun.with_job(
            part.with_state(run.nominal_time_ms or 0, run.state)
        )
