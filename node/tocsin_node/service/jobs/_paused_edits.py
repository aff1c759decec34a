"""What an edit does to the times that came due during a job's pause.

It skips them by default. With `keep_paused_times`, the job's mark stays where it is, so the resume
decides them under the new definition.
"""

from __future__ import annotations

from tocsin import _advice
from tocsin_node.admission import refuse_field
from tocsin_node.core.model import Job, JobSpec
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.undone_work.undone import is_latest_only
from tocsin_node.core.store.state import State
from tocsin_node.planning import advice, planner
from tocsin_node.planning.needs import time_text


def due_times(state: State, job: Job, now_ms: int) -> tuple[int, int] | None:
    """The first and last time that an edit would skip now; None if there are none."""
    if not job.paused or job.name in state.alerts.unplannable:
        return None
    decisions, _ = planner.settle(job, now_ms, state.calendars_of(job.template))
    return holds.skipped_by(job, decisions)


def require_same_schedules(job: Job, spec: JobSpec) -> None:
    """Other schedules do not have the paused times, which would vanish without a record."""
    if not _has_same_schedules(job, spec):
        allowed = (
            "only with the same schedules; resume the job first, or let the edit skip its times"
        )
        raise refuse_field("keep_paused_times", "a new schedule", allowed)


def edit_warning(state: State, job: Job, spec: JobSpec, first_ms: int) -> str:
    first = time_text(first_ms)
    text = f"it is paused, so this edit skips its times since {first}"
    if _has_same_schedules(job, spec):
        text += " (an edit with --keep-paused-times does not)"
    if not spec.schedules:
        return text
    if not is_latest_only(state, job):
        return f"{text}; to run them afterwards: {_advice.repair(job.name)}"
    # More times can come due before the edit, and a period without an end would repeat later runs.
    return f"{text}; resuming the job prints a command that runs them"


def resume_warnings(state: State, job: Job) -> list[str]:
    skipped_ms = holds.pause_of(state, job.name).skipped_ms
    if skipped_ms is None or not job.template.schedules:
        return []
    fix = advice.for_skipped_times(state, job.name, *skipped_ms)
    return [
        "an edit during the pause skipped some of its times; to run those that are still missing: "
        + fix
    ]


def _has_same_schedules(job: Job, spec: JobSpec) -> bool:
    return job.template.written_schedules == spec.schedules
