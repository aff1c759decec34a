"""`finish_within`: one event for a run that has not finished in time, or that was skipped.

`state.deadlines` has a record for each unfinished run whose deadline is still ahead. Each job can
also have one record for its oldest skipped occurrence. That record's event also covers any
occurrences that are skipped before the event is raised. The leader proposes `RaiseOverdue` when a
record's time has passed.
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
    """Sets the deadline of a skipped occurrence, unless it was skipped on purpose."""
    within_ms = job.template.finish_within_ms
    if within_ms and reason in _SKIPPED_BY and job.name not in state.deadlines:
        state.put_deadline(FinishDeadline(job.name, job.name, from_ms, from_ms + within_ms, reason))


def lapsed(state: State, run: Run, reason: str) -> None:
    """Keeps the finish deadline of a run that missed its start deadline, as for a skipped time."""
    if (deadline := state.deadlines.pop(run.name, None)) is not None:
        skipped(state, state.jobs[run.job], deadline.from_ms, reason)


def run_ended(state: State, run: Run) -> None:
    """Removes a run's deadline, and raises its event if the leader has not done so in time."""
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
    # The record is left behind if the run ended while its job had no `finish_within`.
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
