"""Removes a job that a deploy no longer defines, and brings back one that it defines again.

Only the cluster knows whether a job still has work, so it decides between deleting and retiring.
Each write is conditional on the job that the plan read. Replicas of an application may run the same
deploy at once, so a conflict is an error only if the other change had another result.
"""

from dataclasses import replace

from tocsin._deploy.owners import DEPLOYS, is_paused_by_a_person, is_retired
from tocsin.errors import Conflict, NotFound
from tocsin.types import Job, PauseCause
lazy from tocsin.client import Client

RETURNED_NOTE = "defined again, with runs of an earlier definition; tocsin job reconcile names them"


def remove(client: Client, job: Job, cause: PauseCause | None) -> Job | None:
    """Deletes a job, or returns it if it stays. Without a cause, its work does not keep it."""
    try:
        if cause is None:
            client.delete_job(job.name, cancel_active_runs=True)
            return None
        return _delete_or_retire(client, job, cause)
    except NotFound:
        return None  # Someone else deleted it.


def _delete_or_retire(client: Client, job: Job, cause: PauseCause) -> Job | None:
    try:
        if not is_paused_by_a_person(job):
            remaining = client._remove_job(job.name, cause, job.etag)
            if remaining is None or remaining.retired:
                return remaining
        # It keeps the pause that it had, during which its upstream jobs would still start runs.
        if job.after:
            client.apply_job(replace(job, after=()))
    except Conflict:
        current = client.get_job(job.name)
        is_done = current.paused and (current.retired or not current.after)
        if not is_done or is_paused_by_a_person(current) != is_paused_by_a_person(job):
            raise
        return current  # An equal deploy came first.
    return client.get_job(job.name)


def reinstate(client: Client, name: str) -> bool:
    """Resumes a retired job, unless a person has paused it since the plan. Returns if it did."""
    job = client.get_job(name)
    if not is_retired(job, *DEPLOYS):
        return False
    if job.held_for_removal and not job.retired:
        # Its timers must take the new definition before they start. The new pause ends its removal.
        client.pause_job(name, RETURNED_NOTE)
        if any(each.held_count for each in client.reconcile_runs(name).jobs):
            return False
    client.resume_job(name)
    return True
