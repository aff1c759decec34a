"""Adds to an event its job's labels and description, and any edit since the job's last success.

This happens in the job's shard, before the event is stored, so every delivery has the same content.
"""

from itertools import islice

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import (
    Event,
    EventKind,
    Incident,
    Job,
    JobSpec,
    Notify,
    RunState,
)
from tocsin_node.core.store import baselines
from tocsin_node.core.store.state import State

_PROBLEMS = frozenset(
    {
        EventKind.ATTEMPT_FAILED,
        EventKind.DEAD_LETTER,
        EventKind.ALERT_RAISED,
        EventKind.OVERDUE,
        EventKind.AUTO_PAUSED,
        EventKind.BLOCKED,
    }
)


def job_edited(state: State, job: Job, spec: JobSpec) -> None:
    """Records an edit. The job's own version and time also change with pauses and calendars."""
    if state.schema >= schemas.ROUTED_EVENTS and _as_written(spec) != _as_written(job.spec):
        state.last_edits[job.name] = state.index, state.time_ms


def _as_written(spec: JobSpec) -> JobSpec:
    return replace(spec, schedules=spec.written_schedules, calendars=())


def labelled(state: State, notify: Notify | None, incident: Incident) -> Incident:
    """Gives a new incident its first job's labels, so that its end is routed like its start."""
    job = state.jobs.get(incident.jobs[0])
    if job is None or notify is None or not notify.include_labels:
        return incident
    return replace(incident, labels=job.template.labels, description=job.template.description)


def added_to(state: State, notify: Notify, event: Event) -> Event:
    if event.kind in _PROBLEMS and event.job in state.last_edits:
        event = replace(event, job_change_time_ms=_change_time_ms(state, event.job))
    job = state.jobs.get(event.job)
    source = event.incident or (job.template if job else None)
    if source is None or not notify.include_labels:
        return event
    return replace(event, labels=source.labels, description=source.description)


def _change_time_ms(state: State, job: str) -> int:
    """When a job was last edited, if its last success had an earlier definition; otherwise 0."""
    version, edit_ms = state.last_edits[job]
    own = state.run_indexes.get(job)
    for name in islice(reversed(own.done), baselines.RUNS_READ) if own else ():
        run = state.runs[name]
        if run.state is RunState.SUCCEEDED and not run.origin.only:
            # A run keeps its definition, so it can end after the edit without having tested it.
            return edit_ms if run.version < version else 0
    return edit_ms if 0 < baselines.last_success_ms(state, job) < edit_ms else 0
