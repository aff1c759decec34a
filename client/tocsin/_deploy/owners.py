"""Who is in charge of a stored job: the application that declares it, or whoever paused it."""

from tocsin._losses import Losses, suffix
from tocsin._owner_labels import APP_LABEL
from tocsin.types import Job, PauseCause

DEPLOYS = PauseCause.SYNC, PauseCause.PRUNE


def is_paused_by_a_person(job: Job) -> bool:
    """Whether a sync or a prune must keep the job, although its source no longer defines it."""
    return job.paused_by in (PauseCause.PERSON, PauseCause.UNKNOWN)


def is_retired(job: Job, *causes: PauseCause) -> bool:
    """Whether the job is paused only because a deploy removed it. Failures may also hold it."""
    return job.paused_by in causes and (job.held_for_removal or not job.held)


def owes_work(job: Job, lost: Losses) -> bool:
    """Whether a job has unfinished or undone work that its deletion would lose."""
    if lost.owed_count is None:
        return bool(job.active_run_count or job.undone_count)
    return lost.owed_count > 0


def outlasts_removal(job: Job, lost: Losses) -> bool:
    """Whether a deploy would retire a job instead of deleting it. Old code may trigger a task."""
    is_task = not (job.schedules or job.fixed_delay or job.after or job.notify)
    can_retire = job.retired or job.paused_by in (None, PauseCause.FAILURES)
    return owes_work(job, lost) or (is_task and can_retire)


def kept_line(job: Job) -> str:
    note = f" ({job.pause_note})" if job.pause_note else ""
    timers = suffix(Losses(timer_count=job.deferred_run_count))
    hold = ""
    if job.active_run_count and not job.held:
        hold = f"its waiting runs still start, unless you run: tocsin job pause {job.name}; "
    return (
        f"{job.name} is no longer defined, but is kept because a person paused it{note}; {hold}"
        f"to remove it{timers}, run: tocsin job delete {job.name}"
        + " --cancel-running"
        * bool(job.active_run_count)
    )


def edit_warnings(old: Job, new: Job) -> list[str]:
    """What the next deploy does to a manual edit, if an application owns the job."""
    app = old.labels.get(APP_LABEL)
    if not app:
        return []
    effect = "replaces this edit"
    if new.labels.get(APP_LABEL) != app:
        effect = f"fails if it still declares the job, because this edit changes {APP_LABEL}"
    return [f"{old.name} is defined in the application {app}; its next deploy {effect}"]


def delete_warnings(job: Job) -> list[str]:
    """What the next deploy does to a deleted job, if an application still declared it."""
    app = job.labels.get(APP_LABEL)
    if not app or job.paused_by is PauseCause.SYNC:
        return []
    return [
        f"{job.name} belongs to the application {app}; its next deploy brings it back "
        "unless you remove it from the code"
    ]
