"""What to start where no worker takes a job: nothing else would say so before it is late."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tocsin.errors import ApiError
from tocsin.workers.celery import HANDLER as CELERY_HANDLER
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.notify_payload import HANDLER as NOTIFY_HANDLER
from tocsin.workers.notify_payload import QUEUE as NOTIFY_QUEUE
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER

if TYPE_CHECKING:
    from tocsin.client import Client
    from tocsin.types import Job, Run

# The stock workers, by handler: how each is started, and the queue that it serves by itself.
_STOCK = {
    SHELL_HANDLER: ("tocsin worker shell", "default"),
    HTTP_HANDLER: ("tocsin worker http", "default"),
    CELERY_HANDLER: ("tocsin worker celery APP", "default"),
    NOTIFY_HANDLER: ("tocsin worker notify", NOTIFY_QUEUE),
}


def missing_worker(client: Client, job: Job | Run, *, options: str = "") -> str:
    """That no worker offers what a job or run needs, and which one to start; empty if one does.

    Args:
        options: that the stock worker needs for this job, with a space before them.
    """
    try:
        with client._optional():
            workers = client.list_workers()
    except ApiError:
        return ""  # what was asked for is done; whether somebody takes it is worth no failure
    if any(job.handler in each.handlers and job.queue in each.queues for each in workers):
        return ""
    missing = f"no worker offers handler {job.handler} on queue {job.queue} yet"
    if job.handler in _STOCK:
        command, queue = _STOCK[job.handler]
        command += options if job.queue == queue else f"{options} --queue {job.queue}"
        missing += f"; start one: {command}"
    return missing
