"""Dependants: jobs that run after runs of other jobs have ended.

Owns which definitions may name which jobs, and the runs that the end of a run makes, in the same
entry: so a dependant's run is neither lost nor made twice when a leader dies in between. Its name
follows from the run before it.
"""

from __future__ import annotations

import hashlib

from tocsin_node.core.model import After, Cause, Condition, JobSpec, Origin, Run, RunState, new_run
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules import holds, overdue, ties
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

DEPENDANTS_MAX = 1_000  # jobs that run after one job: each end of its runs makes that many
UPSTREAM_MAX = 1_000  # jobs that one job comes after, over all generations
LAST_PART_CHARS_MAX = 80  # of the run before, as it is in the name of the run after

_ENDS = {RunState.SUCCEEDED: Condition.SUCCESS, RunState.FAILED: Condition.FAILURE}


def upstream_jobs(spec: JobSpec) -> list[str]:
    """The jobs that a definition runs after or needs."""
    return [after.job for after in spec.after] + [need.job for need in spec.needs]


def refusal(state: State, name: str, spec: JobSpec, before: JobSpec | None) -> Rejected | None:
    """Why a definition may not depend on the jobs or the queue that it names; None if it may.

    Args:
        before: the definition that it replaces. What that one named may have been deleted since.
    """
    if state.sharding.shards and (refused := ties.job_refusal(state, name, spec)) is not None:
        return refused
    if not (spec.after or spec.needs):
        return None
    known = upstream_jobs(before) if before is not None else []
    for at, upstream in enumerate(upstream_jobs(spec)):
        if upstream == name:
            return _cycle(name, name)
        if state.job(upstream) is None and upstream not in known:
            return Rejected(
                Reason.JOB_NOT_FOUND,
                f"{name} depends on job {upstream}, which does not exist",
                {"job": upstream},
            )
        others = state.dependants.get(upstream, {})
        if at < len(spec.after) and name not in others and len(others) >= DEPENDANTS_MAX:
            return Rejected(
                Reason.QUOTA_EXCEEDED,
                f"job {upstream} has reached its limit of {DEPENDANTS_MAX} dependent jobs",
            )
    for need in spec.needs:
        job = state.job(need.job)
        is_new = name not in state.needed_by.get(need.job, ())
        if job is not None and not job.template.schedules and is_new:
            message = f"{name} needs {need.job}, which has no schedule; use `after` for such a job"
            return Rejected(Reason.UPSTREAM_UNSCHEDULED, message, {"job": need.job})
    return _upstream_refusal(state, name, spec)


def _upstream_refusal(state: State, name: str, spec: JobSpec) -> Rejected | None:
    """Follows what a definition depends on, generation by generation: never back to itself.

    Every new cycle goes through the new definition, so this finds each.
    """
    seen = dict.fromkeys(upstream_jobs(spec))
    queue = list(seen)
    while queue:
        if (job := state.job(queue.pop())) is not None:
            for upstream in upstream_jobs(job.template):
                if upstream == name:
                    return _cycle(name, job.name)
                if upstream not in seen:
                    seen[upstream] = None
                    queue.append(upstream)
        if len(seen) > UPSTREAM_MAX:
            return Rejected(
                Reason.QUOTA_EXCEEDED, f"{name} depends on more than {UPSTREAM_MAX} jobs"
            )
    return None


def _cycle(name: str, through: str) -> Rejected:
    message = f"{name} would run after itself, through {through}"
    return Rejected(Reason.DEPENDENCY_CYCLE, message, {"job": name, "through": through})


def start(state: State, ended: Run) -> None:
    """Makes the runs that come after one that has just ended; what is there already stays."""
    names = state.dependants.get(ended.job)
    if not names or state.job(ended.job) is None:
        return  # the runs of a deleted job start nothing
    for name in sorted(names):
        job = state.job(name)
        assert job is not None, f"{name} is among the dependants of {ended.job} and is no job"
        if not any(_holds(after, ended) for after in job.template.after):
            continue
        origin = Origin(
            Cause.AFTER,
            nominal_time_ms=None,
            due_time_ms=state.time_ms,
            create_time_ms=state.time_ms,
            create_index=state.index,
            upstream=ended.name,
            inherited=ended.origin.period if state.schema >= 6 else None,
        )
        run = new_run(job, run_name(name, ended), origin)
        if run.name in state.runs or (state.pauses and holds.cover(state, job, run)):
            continue
        put_run(state, run)
        if job.template.finish_within_ms:
            overdue.watch(state, run)


def _holds(after: After, ended: Run) -> bool:
    if after.job != ended.job:
        return False
    return after.condition is Condition.ANY or after.condition is _ENDS.get(ended.state)


def run_name(job: str, upstream: Run) -> str:
    """The name of the run of a job that comes after a run: the same whenever it is asked for.

    The uid of the job before tells apart runs that are named alike: of two jobs that both come
    before this one, and of a job that was deleted and created again. A run that was retried by
    hand ends once more, and what comes after that end is a run of its own: its record may be gone
    that came after the first, and no two runs may have the same idempotency key.
    """
    last = upstream.name.rpartition("/")[2]
    if len(last) > LAST_PART_CHARS_MAX:
        last = hashlib.blake2b(last.encode(), digest_size=16).hexdigest()
    again = f".{upstream.hand_retry_count}" if upstream.hand_retry_count else ""
    return f"{job}/after-{last}.{upstream.uid}{again}"
