"""What an edit does to the due times that a pause or a backlog has left undecided.

If the schedules stay the same, so does the job's mark, and those times run with the new definition.
Other schedules do not have them. The edit then skips them, which lists them as undone unless the
job is latest-only.
"""

from tocsin import _advice
from tocsin_node.core.model import Job, JobSpec
from tocsin_node.core.rules.definitions import retiring
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.undone_work.undone import is_latest_only
from tocsin_node.core.store.state import State
from tocsin_node.planning import advice, planner
from tocsin_node.planning.needs import time_text


def keeps_mark(job: Job, spec: JobSpec, now_ms: int) -> bool:
    """Whether an edit leaves past times undecided.

    Moved times stay so unless the edit changes when they are due, and so follow a calendar's edit.
    """
    old = job.template
    if old.written_schedules != spec.schedules:
        return False
    if _delays(old) == _delays(spec) and planner.has_moved_times(job, now_ms, now_ms):
        return True
    return _has_due_times(job, now_ms)


def _delays(spec: JobSpec) -> object:
    return spec.exclusions, spec.on_excluded, spec.jitter_ms


def skipped_times(state: State, job: Job, spec: JobSpec, now_ms: int) -> tuple[int, int] | None:
    """The first and last time that an edit would skip now; None if there are none."""
    if not _has_due_times(job, now_ms) or keeps_mark(job, spec, now_ms):
        return None
    if job.name in state.alerts.unplannable or retiring.leaves_gap(state, job, spec):
        return None
    decisions, _ = planner.settle(job, now_ms, state.calendars_of(job.template))
    return (decisions[0].behind_from_ms, decisions[-1].behind_to_ms) if decisions else None


def _has_due_times(job: Job, now_ms: int) -> bool:
    is_due = job.next_time_ms is not None and job.next_time_ms <= now_ms
    return is_due and (job.paused or job.has_backlog)


def edit_warning(state: State, job: Job, spec: JobSpec, first_ms: int) -> str:
    why = "it is paused" if job.paused else "it is behind its schedule"
    text = f"{why}, so this change of schedule skips its times since {time_text(first_ms)}"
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
        + str(fix)
    ]
