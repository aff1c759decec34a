"""`must_succeed_within`: raises an alert for a job that has not succeeded in time.

The deadline depends only on the state, so any leader can raise the alert, even if no worker ever
connected. The alert is cleared by a successful run, or by an edit of `must_succeed_within`.

A job is done once its final run has succeeded. It then has no deadline until it gets a new time.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import RaiseAlert
from tocsin_node.core.model import AlertState, Job, JobSpec, Run, RunState, ScheduleKind
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.state import State


def begun(spec: JobSpec, *, now_ms: int) -> AlertState | None:
    """The initial alert state for a definition; None if it has no success deadline."""
    return AlertState(now_ms) if spec.must_succeed_within_ms else None


def edited(job: Job, spec: JobSpec, *, now_ms: int) -> AlertState | None:
    """The alert state after an edit. Only a change of `must_succeed_within` resets it."""
    if job.template.must_succeed_within_ms == spec.must_succeed_within_ms:
        return job.watch
    if spec.must_succeed_within_ms and job.watch is not None and job.watch.is_done:
        return job.watch
    return begun(spec, now_ms=now_ms)


def replanned(job: Job, *, now_ms: int) -> Job:
    """Restarts the deadline of a job that was done, if its new version expects further runs."""
    if job.watch is None or not job.watch.is_done or _has_ended(job):
        return job
    return replace(job, watch=replace(job.watch, from_ms=now_ms, is_done=False))


def done_if_ended(state: State, job: Job) -> Job:
    """Ends the deadline of a job whose final run took place outside this cluster's history."""
    if job.watch is None or not _expects_no_run(state, job):
        return job
    return replace(
        job, watch=AlertState(job.watch.from_ms, job.watch.last_success_ms, is_done=True)
    )


def set_back(state: State, run: Run) -> None:
    """Restarts the job's success deadline if the run succeeded."""
    job = state.job(run.job)
    if run.state is RunState.SUCCEEDED and job is not None and job.watch is not None:
        watch = AlertState(
            job.watch.from_ms, last_success_ms=state.time_ms, is_done=_expects_no_run(state, job)
        )
        if job.watch.alert_time_ms is not None and state.subscriptions:
            notifications.alert_cleared(state, run)
        put_job(state, replace(job, watch=watch))


def raise_alert(state: State, command: RaiseAlert) -> Result:
    job = state.job(command.name)
    if job is None or job.uid != command.uid:
        return Rejected(Reason.JOB_NOT_FOUND, f"no job {command.name}", {"job": command.name})
    if job.watch is None:
        return Rejected(Reason.NOT_READY, f"job {job.name} has no success deadline")
    if job.watch.alert_time_ms is not None:
        return Applied(job, repeated=True)
    if (due_ms := job.alert_due_ms) is None or due_ms > state.time_ms:
        return Rejected(Reason.NOT_DUE, f"the success deadline of job {job.name} has not passed")
    if (job.watch.last_success_ms or 0) >= job.mark_time_ms and _expects_no_run(state, job):
        # Its final run succeeded before schema 8, or while another run was unfinished.
        done = replace(job, watch=replace(job.watch, is_done=True))
        put_job(state, done)
        return Applied(done)
    watch = replace(job.watch, alert_time_ms=state.time_ms, alert_index=state.index)
    job = replace(job, watch=watch)
    put_job(state, job)
    if state.subscriptions:
        notifications.alert_raised(state, job)
    return Applied(job)


def _expects_no_run(state: State, job: Job) -> bool:
    return state.schema >= schemas.NO_ALERT_WHEN_DONE and _has_ended(job) and state.is_idle(job)


def _has_ended(job: Job) -> bool:
    """Whether a job has reached the end that its definition sets.

    An endless schedule has not, even if its calendars exclude every further time.
    """
    if not job.finished or job.template.after:
        return False
    return job.used_up or all(
        each.kind is ScheduleKind.AT or each.end_time_ms is not None
        for each in job.template.schedules
    )
