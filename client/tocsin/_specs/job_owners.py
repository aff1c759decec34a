"""Who is in charge of a stored job: the application that declares it, or whoever paused it."""

from __future__ import annotations

from tocsin.types import Job

APP_LABEL = "tocsin.app"  # Its value is the application that owns the job.

# Stored with the job. It distinguishes a sync's pause from a person's, so it must not change.
PAUSE_NOTE = "removed from the application's code; a later sync deletes it"
# How the notes begin that the cluster gives to `start_paused` and `pause_after_failures`.
_CLUSTER_NOTES = ("created paused", "paused automatically")


def is_paused_by_a_person(job: Job) -> bool:
    """Whether a sync or a prune must keep the job, although its source no longer defines it."""
    return job.paused and not job.pause_note.startswith((PAUSE_NOTE, *_CLUSTER_NOTES))


def kept_line(job: Job) -> str:
    note = f" ({job.pause_note})" if job.pause_note else ""
    return (
        f"{job.name} is no longer defined, but is kept because a person paused it{note}; "
        f"to remove it, run: tocsin job delete {job.name}"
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
    if not app or job.pause_note.startswith(PAUSE_NOTE):
        return []
    return [
        f"{job.name} belongs to the application {app}; its next deploy brings it back "
        "unless you remove it from the code"
    ]
