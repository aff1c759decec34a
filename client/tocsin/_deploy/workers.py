"""Warns when no worker offers a job's handler, which would otherwise show only as a late run."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import islice

from tocsin.errors import ApiError
from tocsin.workers.celery import HANDLER as CELERY_HANDLER
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.notify_payload import HANDLER as NOTIFY_HANDLER
from tocsin.workers.notify_payload import QUEUE as NOTIFY_QUEUE
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER
lazy from tocsin.client import Client
lazy from tocsin.types import Job, Run

CHECKED_MAX = 20  # pairs of a queue and a handler; each costs a call
SAMPLED_MAX = 100  # jobs of one queue
HANDLERS_NAMED = 4

# The command and default queue of each built-in worker, by handler.
_BUILT_IN = {
    SHELL_HANDLER: ("tocsin worker shell", "default"),
    HTTP_HANDLER: ("tocsin worker http", "default"),
    CELERY_HANDLER: ("tocsin worker celery APP", "default"),
    NOTIFY_HANDLER: ("tocsin worker notify", NOTIFY_QUEUE),
}
_IN_DEV = SHELL_HANDLER, HTTP_HANDLER, NOTIFY_HANDLER  # `tocsin dev` runs these workers


def missing_worker(client: Client, job: Job | Run, *, options: str = "") -> str:
    """A message if no worker can take a job or run, with the command to start one. Else empty.

    Args:
        options: options that the built-in worker needs for this job, with a leading space.
    """
    try:
        with client._optional():
            workers = client.list_workers(queue=job.queue)
    except ApiError:
        return ""  # the command succeeded; a failed advisory check must not fail it
    if any(job.handler in each.handlers and job.queue in each.queues for each in workers):
        return ""
    if job.handler in _IN_DEV and client._is_dev():
        return ""  # It adds the queue to its own workers within seconds.
    missing = f"no worker offers handler {job.handler} on queue {job.queue} yet"
    if job.handler in _BUILT_IN:
        command, queue = _BUILT_IN[job.handler]
        command += options if job.queue == queue else f"{options} --queue {job.queue}"
        needs = " with a worker's credential" if _lacks_role(client, job.queue) else ""
        missing += f"; start one{needs}: {command}"
    return missing


def may_serve(roles: Iterable[str], queue: str) -> bool:
    return not {"admin", "worker:*", f"worker:{queue}"}.isdisjoint(roles)


def _lacks_role(client: Client, queue: str) -> bool:
    """Whether the cluster would refuse a worker that has the caller's own credential."""
    try:
        with client._optional():
            roles = client.whoami().principal.roles
    except ApiError:
        return False
    return bool(roles) and not may_serve(roles, queue)


def workers_for(client: Client, queue: str) -> str:
    """Advice that names the workers for the jobs of a queue. Empty if no job is visible."""
    try:
        with client._optional():
            jobs = list(islice(client.list_jobs(filter=f"queue={queue}"), SAMPLED_MAX))
    except ApiError:
        return ""
    jobs.sort(key=lambda job: job.active_run_count <= job.deferred_run_count)
    return "; ".join(
        f"start {_BUILT_IN[handler][0]} --queue {queue}"
        if handler in _BUILT_IN
        else f"start a worker that offers {handler} on queue {queue}"
        for handler in islice(dict.fromkeys(job.handler for job in jobs), HANDLERS_NAMED)
    )


def missing_workers(client: Client, jobs: Iterable[tuple[Job, str]]) -> list[str]:
    """The message of `missing_worker` for each distinct handler and queue of (job, queue)."""
    samples = {(queue, job.handler): job for job, queue in jobs}
    found = (
        missing_worker(client, replace(job, queue=queue))
        for (queue, _), job in islice(samples.items(), CHECKED_MAX)
    )
    return list(filter(None, found))
