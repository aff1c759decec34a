"""`finish_within`: raises an `overdue` event if a run does not finish in time, or is skipped.

`state.deadlines` has a record for each unfinished run whose event has not been raised. It can also
have one record per job, for the job's oldest skipped occurrence. Occurrences that are skipped while
that record exists get no event of their own. The leader proposes `RaiseOverdue` when a record's
time has passed.
"""

from __future__ import annotations

from tocsin_node.core.command import RaiseOverdue
from tocsin_node.core.model import EventKind, FinishDeadline, Job, Run, RunState, utc_text
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import checks, notifications
from tocsin_node.core.store.state import State

_SKIPPED_BY = {
    "overlap": "an earlier run had not finished",
    "misfire": "it was noticed too late",
    "deadline": "its start deadline passed",
}


def watch(state: State, run: Run) -> None:
    """Sets the deadline of a new run of a job with `finish_within`."""
    from_ms = run.due_time_ms if run.covers_from_ms is None else run.covers_from_ms
    state.put_deadline(
        FinishDeadline(run.name, run.job, from_ms, from_ms + run.template.finish_within_ms)
    )


def skipped(state: State, job: Job, from_ms: int, reason: str) -> None:
    """Sets the finish deadline of a skipped occurrence, if its reason is in `_SKIPPED_BY`.

    Other reasons, such as a pause, are intentional and raise no event.
    """
    within_ms = job.template.finish_within_ms
    if within_ms and reason in _SKIPPED_BY and job.name not in state.deadlines:
        state.put_deadline(FinishDeadline(job.name, job.name, from_ms, from_ms + within_ms, reason))


def lapsed(state: State, run: Run, reason: str) -> None:
    """Treats a run that missed its start deadline as skipped, so that it still becomes overdue."""
    if (deadline := state.deadlines.pop(run.name, None)) is not None:
        skipped(state, state.jobs[run.job], deadline.from_ms, reason)


def run_ended(state: State, run: Run) -> None:
    """Removes an ended run's deadline. If it had already passed, raises the `overdue` event."""
    deadline = state.deadlines.pop(run.name, None)
    if deadline is not None and deadline.until_ms < state.time_ms:
        _raise(state, deadline)


def raise_overdue(state: State, command: RaiseOverdue) -> Result:
    """Raises an `overdue` event. Returns its message, or None if it no longer applies."""
    deadline = state.deadlines.get(command.name)
    if deadline is None:
        return Applied(repeated=True)
    if deadline.until_ms > state.time_ms:
        return Rejected(Reason.NOT_DUE, f"the finish deadline of {command.name} has not passed")
    del state.deadlines[command.name]
    run = state.runs.get(deadline.name)
    # If an edit removed `finish_within` before the run ended, the run's end did not delete its
    # deadline. Raise no event for such a leftover.
    if not deadline.skipped and (run is None or checks.ended(run)):
        return Applied()
    return Applied(_raise(state, deadline))


def _raise(state: State, deadline: FinishDeadline) -> str | None:
    job = state.job(deadline.job)
    if job is None or not job.template.finish_within_ms:
        return None
    by = utc_text(deadline.until_ms)
    if deadline.skipped:
        name, why = "", _SKIPPED_BY[deadline.skipped]
        nominal = utc_text(deadline.from_ms)
        text = f"the run for {nominal} had to finish by {by}, but was skipped: {why}"
    else:
        run = state.runs[deadline.name]
        name, text = run.name, f"run {run.name} had to finish by {by}, but {_progress(run)}"
    notifications.job_event(state, EventKind.OVERDUE, job, name, text)
    return text


def _progress(run: Run) -> str:
    if checks.ended(run):
        return "ended later"
    if run.state is RunState.LEASED:
        return "is still running"
    return "is waiting for a retry" if run.attempt_count else "has not started"
