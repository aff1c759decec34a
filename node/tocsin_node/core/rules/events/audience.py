"""Decides what a subscription may learn from an event, given who had its namespace when.

A team gets every event of its own runs in full, even if it lost its policy for a while. A foreign
run can also fail or pause a job that the team now has, so the team gets that event without the
run's name, error or output. Subscriptions to all namespaces belong to admins, who see everything.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Event, EventKind, Notify, Run
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.store.state import State

REDACTED = "only an admin can see this run, which is from before the namespace's offboarding"


def shown_to(state: State, notify: Notify, event: Event) -> Event | None:
    """The form in which a subscription gets an event, or None if it gets none."""
    if notify.all_namespaces or not state.access.offboarded:
        return event
    run = state.runs.get(event.run)
    time_ms = event.time_ms if run is None else offboarding.input_time_ms(state, run)
    if state.schema < schemas.EVENTS_OF_EARLIER_RUNS:
        return None if _is_private(state, event.job, time_ms) else event
    # A newer run can have taken the name in an event that was held back.
    time_ms = min(time_ms, event.input_time_ms or event.time_ms)
    if not (event.run and _is_private(state, event.job, time_ms)):
        return event
    if event.kind is EventKind.OVERDUE and run and offboarding.is_withheld(state, run):
        return None  # It is not meant to start, and is reported as withheld.
    return _redacted(event)


def is_private(state: State, run: Run) -> bool:
    """Whether reports to the present team must not identify a run."""
    return _is_private(state, run.job, offboarding.input_time_ms(state, run))


def dated(state: State, event: Event, run: Run) -> Event:
    """Records the age of an earlier run, which may be evicted while its event is held back."""
    if state.schema >= schemas.EVENTS_OF_EARLIER_RUNS and offboarding.is_apart(state, run):
        return replace(event, input_time_ms=offboarding.input_time_ms(state, run))
    return event


def _is_private(state: State, job: str, time_ms: int) -> bool:
    if not (offboarding.separates(state) and state.access.is_earlier(job, time_ms)):
        return False
    if state.schema < schemas.EVENTS_OF_EARLIER_RUNS:
        return True
    return offboarding.precedes_handover(state, job, time_ms)


def _redacted(event: Event) -> Event:
    """Copies only what describes the job, so that a new field is private by default."""
    return Event(
        event.kind,
        event.job,
        event.uid,
        "",
        event.index,
        event.time_ms,
        error_message=event.error_message if event.kind is EventKind.AUTO_PAUSED else REDACTED,
        streak=event.streak,
        period=event.period,
        failed_times_ms=event.failed_times_ms,
        failed_time_count=event.failed_time_count,
        needed_by=event.needed_by,
        failed_run_count=event.failed_run_count,
        undone_count=event.undone_count,
    )
