"""The labels that name the owner of a job, and so protect it from a prune."""

from dataclasses import replace

from tocsin._scripts import CRONTAB_LABEL
from tocsin.types import Job

APP_LABEL = "tocsin.app"  # Its value is the application that owns the job.
SIGNATURE_LABEL = "tocsin.signature"  # see _signature_label.py
# Marks a job that no job file stored, unless an application declares it. Its value is one of these.
OWNER_LABEL = "tocsin.owner"
APPLICATION, USER = "application", "user"
# Marks a job whose file or code leaves its namespace to the team's credential.
BARE_LABEL = "tocsin.bare-name"
# Marks a job that was stored with a decorator above `@worker.job`, which no setting would show.
BYPASSED_LABEL = "tocsin.bypassed-decorator"
# Marks a job that Tocsin declares for an application. Its value is the kind, such as RELAY. No
# programmer has named such a job, so it is neither the old nor the new job of a rename.
GENERATED_LABEL = "tocsin.generated"
RELAY, TASK = "relay", "task"
LABELS_MAX = 32  # as in the nodes


def is_generated(job: Job) -> bool:
    return GENERATED_LABEL in job.labels


def with_owner(job: Job, owner: str) -> Job:
    """Protects a job from prunes, unless it has no room for another label."""
    labels = {OWNER_LABEL: owner, **job.labels}
    return replace(job, labels=labels) if len(labels) <= LABELS_MAX else job


def from_file(job: Job) -> Job:
    """Marks a subscription so that the client stores it without adding an owner."""
    return job if job.notify is None else replace(job, labels={OWNER_LABEL: "", **job.labels})


def owned(job: Job, *, is_new: bool = False) -> Job:
    """Gives a program's subscription its owner. An edit of a stored one keeps the owner it has."""
    if job.notify is None:
        return job
    if job.labels.get(OWNER_LABEL) == "":
        return replace(job, labels={k: v for k, v in job.labels.items() if k != OWNER_LABEL})
    is_edit = job.create_time is not None and not is_new
    return job if is_edit or owner_label(job) else with_owner(job, APPLICATION)


def owner_label(job: Job) -> tuple[str, str] | None:
    """The label that names an owner other than job files. Jobs from before 0.6.0 may lack it."""
    keys = APP_LABEL, OWNER_LABEL, CRONTAB_LABEL
    return next(((key, job.labels[key]) for key in keys if job.labels.get(key)), None)
