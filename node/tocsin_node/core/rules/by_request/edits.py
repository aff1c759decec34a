"""Records that an edit changes a job's unfinished runs, and keeps them from starting meanwhile.

This is apart from following.py, which changes the runs, because the hooks import it.
"""

from tocsin_node.core import schemas
from tocsin_node.core.job_traits import same_for_runs
from tocsin_node.core.model import (
    Job,
    JobSpec,
    Misfit,
    OnExcluded,
    Overlap,
    Run,
    Update,
    namespace_of,
)
from tocsin_node.core.store.state import State
from tocsin_node.core.store.updates import is_stale

MISFITS = {
    Misfit.PARAMS: "its input does not fit the job's parameters",
    Misfit.PAYLOAD: "its trigger gave it a payload or variables that the job can no longer take",
    Misfit.PARTS: "the job's parts or hosts have changed",
    Misfit.SIZE: "its input would grow beyond the limit on payloads",
    Misfit.LIST: "a definition that was rolled back has listed its parts",
    Misfit.ARGUMENTS: "the job's function does not take its arguments",
}


def job_edited(state: State, job: Job, spec: JobSpec) -> None:
    """Precedes a new version of a job, which has the definition `spec`."""
    if state.schema >= schemas.RUNS_FOLLOW_EDITS and not same_for_runs(job.spec, spec):
        begin(state, job, state.index, is_rollback=is_rolling_back(state, job.name))


def calendars_edited(state: State, job: Job, template: JobSpec) -> None:
    """Precedes any new version of a job. An edit of a calendar can change the delays of runs."""
    old = job.template
    if state.schema < schemas.RECOMPUTES_DELAYS or old.on_excluded is not OnExcluded.NEXT:
        return
    if old.exclusions == template.exclusions and old.calendars != template.calendars:
        begin(state, job, state.index, is_rollback=False)


def begin(state: State, job: Job, version: int, *, is_rollback: bool) -> None:
    """Makes the unfinished runs from before a version of a job stale."""
    if state.is_idle(job) and job.name not in state.lines.holders:
        return
    earlier = state.updates.get(job.name)
    rollback_version = earlier.rollback_version if earlier else 0
    if is_rollback:
        rollback_version = version
    state.updates[job.name] = Update(job.name, version, state.time_ms, rollback_version)
    state.changed_jobs.setdefault(job.name, job)


def is_rolling_back(state: State, job: str) -> bool:
    """Whether a write of a job is a rollback, which it is while the job's namespace is paused.

    Only a rollback waives checks and drops checkpoints. The pause of a queue is none, because teams
    share queues, and an admin's maintenance must not lower their protection.
    """
    gate = state.namespace_leases.peek(namespace_of(job)).gate
    return gate is not None and gate.paused


def waits_for_update(state: State, run: Run) -> bool:
    """Whether a run is stale, or must not overtake an earlier run that may be."""
    update = state.updates.get(run.job)
    if update is None:
        return False
    if is_stale(state.updates, run):
        return True
    is_ordered = state.jobs[run.job].template.overlap is not Overlap.ALLOW
    return is_ordered and update.reached_ms is not None and run.due_time_ms >= update.reached_ms


def misfit_of(state: State, run: Run) -> Misfit:
    """Why a run is held. A child is held with its parent."""
    child = run.origin.child
    whole = run if child is None else state.runs.get(child.parent, run)
    return whole.stage.misfit


def why_held(state: State, run: Run) -> str:
    return f"it cannot take the job's current definition: {MISFITS[misfit_of(state, run)]}"
