"""Warns when no worker offers a job's handler, which would otherwise show only as a late run."""

from collections.abc import Iterable, Iterator
from itertools import islice

from tocsin._deploy.stranded import first_names
from tocsin.errors import ApiError
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.notify_payload import HANDLER as NOTIFY_HANDLER
from tocsin.workers.notify_payload import QUEUE as NOTIFY_QUEUE
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER
lazy from tocsin.client import Client
lazy from tocsin.types import Job, Run

CELERY_HANDLER = "celery"  # as in tocsin.workers.celery, which would load the whole worker
CHECKED_MAX = 20  # queues of one deploy; each costs a call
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
    return next(_missing_on(client, job.queue, [job.handler], options), "")


def missing_workers(client: Client, jobs: Iterable[Job]) -> list[str]:
    """Such messages for many jobs, whose queues are filled in."""
    handlers: dict[str, set[str]] = {}
    for job in jobs:
        handlers.setdefault(job.queue, set()).add(job.handler)
    checked = islice(handlers.items(), CHECKED_MAX)
    return [line for queue, names in checked for line in _missing_on(client, queue, names)]


def _missing_on(
    client: Client, queue: str, handlers: Iterable[str], options: str = ""
) -> Iterator[str]:
    """A message for each built-in handler that no worker offers, and one for all the others."""
    try:
        with client._optional():
            workers = client.list_workers(queue=queue)
    except ApiError:
        return  # A failed advisory check must not fail the command.
    offered = {name for each in workers if queue in each.queues for name in each.handlers}
    missing = sorted(set(handlers) - offered)
    for handler in filter(_BUILT_IN.__contains__, missing):
        if handler in _IN_DEV and client._is_dev():
            continue  # It adds the queue to its own workers within seconds.
        command, usual_queue = _BUILT_IN[handler]
        command += options if queue == usual_queue else f"{options} --queue {queue}"
        needs = " with a worker's credential" if _lacks_role(client, queue) else ""
        advice = f"start one{needs}: {command}"
        yield f"no worker offers handler {handler} on queue {queue} yet; {advice}"
    if others := [handler for handler in missing if handler not in _BUILT_IN]:
        noun = "handler" if len(others) == 1 else "handlers"
        yield f"no worker offers {noun} {first_names(others)} on queue {queue} yet"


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
