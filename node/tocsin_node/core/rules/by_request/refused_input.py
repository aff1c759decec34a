"""Decides whether an attempt counts, if its worker's code has refused the run's arguments.

Such a refusal is an ordinary failure: the run uses its attempts, and is then listed and repairable.
During a rolling deploy, however, the worker may only have other code than the job, and its refusal
then says nothing about the run. A declared function reports its signature, which shows whether that
is so. For any other handler, it is assumed for an hour after the job's input has changed.
"""

from tocsin_node.core import given, schemas
from tocsin_node.core.command import Complete
from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import Job, JobSpec, Misfit, Run, RunState, changed
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import lease
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

ROLLOUT_MS = 3_600_000
_APP_LABEL = "tocsin.app"  # as in the client's _owner_labels.py, which rules may not import


def is_excused(state: State, run: Run, report: Complete) -> bool:
    if report.error_kind != lease.ARGUMENTS_INVALID:
        return False
    if state.schema < schemas.EXCUSES_OLD_WORKERS:
        return False
    if state.schema >= schemas.REFUSED_ARGUMENTS_FAIL and report.signature is not None:
        signature = given.signature_of(state.jobs[run.job].template)
        if signature:
            return report.signature != signature
    edit_time_ms = _input_edit_time_ms(state, run.job)
    return run.job in state.last_edits and state.time_ms < edit_time_ms + ROLLOUT_MS


def job_edited(state: State, job: Job, spec: JobSpec) -> None:
    """Precedes a new version of a job, which has the definition `spec`."""
    if state.schema < schemas.REFUSED_ARGUMENTS_FAIL:
        return
    if _input_of(job.spec) != _input_of(spec):
        state.last_input_edits[job.name] = state.time_ms
    else:
        state.last_input_edits[job.name] = _input_edit_time_ms(state, job.name)


def _input_of(spec: JobSpec) -> object:
    return spec.handler, spec.payload, spec.params, given.signature_of(spec)


def _input_edit_time_ms(state: State, job: str) -> int:
    """When a job's input last changed, or 0. Below schema 14, any edit counts as a change."""
    _, edit_time_ms = state.last_edits.get(job, (0, 0))
    return state.last_input_edits.get(job, edit_time_ms)


# -- the hold of schema 13
#
# A refusal by the job's current code held a run from before the last edit. Old journals need that
# rule. A run that it has held stays so until an edit or a repair releases it.


def release(state: State, run: Run) -> None:
    put_run(state, changed(run, misfit=Misfit.NONE, revision=state.index))
    for name in list(state.families.children.get(run.name, ())):
        if name in state.waiting:  # The dispatcher files a run again only when it changes.
            state.changed_runs[name] = state.runs[name]


def held(state: State, run: Run, report: Complete) -> Run | None:
    """The pending run, after an attempt that does not count; None if the usual rules apply."""
    if not schemas.RUNS_FOLLOW_EDITS <= state.schema < schemas.REFUSED_ARGUMENTS_FAIL:
        return None
    if report.error_kind != lease.ARGUMENTS_INVALID:
        return None
    if lease.is_unwanted(run) or run.stage.is_restarting:
        return None
    whole = run if run.origin.child is None else children.awaiting(state, run)
    if whole is None or not _precedes_edit(state, whole):
        return None
    if not _is_current_code(state, run, report.signature):
        return None
    run = changed(run, state=RunState.PENDING, attempt_count=run.attempt_count - 1)
    if run.origin.child is None:
        return changed(run, misfit=Misfit.ARGUMENTS)
    put_run(state, changed(whole, misfit=Misfit.ARGUMENTS, revision=state.index))
    return run


def _precedes_edit(state: State, run: Run) -> bool:
    """Input that is newer than the job's code may be meant for a deploy that is yet to come."""
    edit_index, _ = state.last_edits.get(run.job, (0, 0))
    return (run.origin.set_index or run.create_index) < edit_index


def _is_current_code(state: State, run: Run, signature: str | None) -> bool:
    job = state.job(run.job)
    if job is None or not same_execution(state.spec_of(run), job.spec):
        return False
    is_declared = _APP_LABEL in dict(job.template.labels)
    return is_declared and given.signature_of(job.template) == signature
