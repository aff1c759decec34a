"""Reads the request with which a deploy removes a job."""

from tocsin.v1 import job_pb2
from tocsin_node.admission import Violations
from tocsin_node.core.model import Job, PauseCause
from tocsin_node.core.rules.definitions import retiring
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.state import State
from tocsin_node.leader.retirements import is_task
from tocsin_node.planning import pause_causes
from tocsin_node.service import _convert
from tocsin_node.service.jobs._pauses import DEPLOYS

NOTES = {
    PauseCause.SYNC: "removed from the application's code; it is deleted once its work is done",
    PauseCause.PRUNE: "removed from the job files; it is deleted once its work is done",
}


def requested_cause(request: job_pb2.DeleteJobRequest, faults: Violations) -> PauseCause | None:
    """The kind of deploy that removes the job; None for a deletion by name."""
    if not request.removed_by:
        return None
    if request.cancel_active_runs:
        faults.add("removed_by", "cannot be used with cancel_active_runs")
    for cause in DEPLOYS:
        if request.removed_by == _convert.PAUSE_CAUSE[cause]:
            return cause
    faults.expected("removed_by", request.removed_by, "SYNC or PRUNE")
    return None


def must_stay(state: State, job: Job, now_ms: int) -> bool:
    """Whether a deploy may not delete a job yet; see leader/retirements.py."""
    if retiring.owed_count(state, job, now_ms):
        return True
    return is_task(job) and (holds.is_retired(state, job.name) or can_retire(state, job))


def can_retire(state: State, job: Job) -> bool:
    """A retired job resumes when it returns, so its pause may replace only an automatic one."""
    if not job.paused:
        return True
    is_restored = holds.pause_of(state, job.name).own is not None
    return pause_causes.of_job(state, job) is PauseCause.FAILURES and not is_restored
