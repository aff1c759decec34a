"""Holds a run whose input the job's new code has refused, like the other misfits of following.py.

Only a worker can tell whether a function takes some arguments. It reports its function's signature
with a refusal. An old worker in a rolling deploy has another one than the job, so its run retries.
"""

from tocsin_node.core import schemas
from tocsin_node.core.command import Complete
from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import Misfit, Run, RunState, changed
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import lease
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

# As in the client's _owner_labels.py, which the state machine may not import.
_APP_LABEL = "tocsin.app"
_SIGNATURE_LABEL = "tocsin.signature"


def held(state: State, run: Run, report: Complete) -> Run | None:
    """The pending run, after an attempt that does not count; None if the usual rules apply."""
    if state.schema < schemas.RUNS_FOLLOW_EDITS or report.error_kind != lease.ARGUMENTS_INVALID:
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
    labels = dict(job.template.labels)
    return _APP_LABEL in labels and labels.get(_SIGNATURE_LABEL, "") == signature
