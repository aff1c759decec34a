"""Who is in charge of a stored job: the application that declares it, or whoever paused it."""

from dataclasses import replace

from tocsin._losses import Losses, suffix
from tocsin._owner_labels import APP_LABEL
from tocsin.errors import Conflict, FailedPrecondition
from tocsin.types import Job, PauseCause
lazy from tocsin.client import Client

DEPLOYS = PauseCause.SYNC, PauseCause.PRUNE
# For a cluster that cannot retire jobs yet.
NOTES = {
    PauseCause.SYNC: "removed from the application's code; a later sync deletes it",
    PauseCause.PRUNE: "removed from the job files; a later prune deletes it",
}
RETURNED_NOTE = "defined again, with runs of an earlier definition; tocsin job reconcile names them"


def is_paused_by_a_person(job: Job) -> bool:
    """Whether a sync or a prune must keep the job, although its source no longer defines it."""
    return job.paused_by in (PauseCause.PERSON, PauseCause.UNKNOWN)


def is_retired(job: Job, *causes: PauseCause) -> bool:
    """Whether the job is paused only because a deploy removed it. Failures may also hold it."""
    return job.paused_by in causes and (job.held_for_removal or not job.held)


def remove(client: Client, job: Job, cause: PauseCause) -> Job | None:
    """Deletes a job, or returns it if it stays. Only the cluster knows whether it has work."""
    try:
        remaining = job if is_paused_by_a_person(job) else _delete_or_retire(client, job, cause)
        if remaining is None or remaining.retired:
            return remaining
        # Upstream jobs start runs even during a pause. The etag in `job` protects other changes.
        if job.after:
            client.apply_job(replace(job, after=()))
    except Conflict:
        current = client.get_job(job.name)
        is_done = current.paused and (current.retired or not current.after)
        if not is_done or is_paused_by_a_person(current) != is_paused_by_a_person(job):
            raise
        return current  # An equal deploy came first.
    if job.paused:
        return client.get_job(job.name)
    return client.pause_job(job.name, NOTES[cause], hold=False, paused_by=cause)


def _delete_or_retire(client: Client, job: Job, cause: PauseCause) -> Job | None:
    try:
        return client._remove_job(job.name, cause, job.etag)
    except FailedPrecondition as error:
        if error.reason != "SCHEMA_TOO_OLD":
            raise
    # Until an upgrade is complete, a job with work is only paused, and a later deploy deletes it.
    if job.undone_count and (not job.effective_latest_only or _owes_triggered_run(client, job)):
        return job
    try:
        client.delete_job(job.name, etag=job.etag)
    except FailedPrecondition as error:
        if error.reason != "JOB_HAS_ACTIVE_RUNS":
            raise
        return job
    return None


def reinstate(client: Client, name: str, *causes: PauseCause) -> Job | None:
    """Resumes a job that is defined again, unless a person has paused it since the plan."""
    job = client.get_job(name)
    if not is_retired(job, *causes):
        return None
    if job.held_for_removal and not job.retired:
        # Its timers must take the new definition before they start. The new pause ends its removal.
        client.pause_job(name, RETURNED_NOTE)
        if any(each.held_count for each in client.reconcile_runs(name).jobs):
            return None
    return client.resume_job(name)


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


def _owes_triggered_run(client: Client, job: Job) -> bool:
    """A latest-only job lists at most one time, so its first two rows tell."""
    rows = client.list_undone(job.name, skip_quiet=True, rows_per_job=2)
    return any(row.from_time is None for row in rows)
