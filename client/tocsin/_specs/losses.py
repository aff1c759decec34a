"""Counts what a command is about to destroy. A failed count never refuses the command."""

from collections.abc import Iterable, Sequence
from functools import partial

from tocsin._losses import Losses
from tocsin.errors import ApiError, Unavailable
from tocsin.types import Job
lazy from tocsin.client import Client


def of_jobs(client: Client, jobs: Iterable[Job | str], *, keep: bool = False) -> dict[str, Losses]:
    """Counts for deleting jobs or a `namespace/`, or with `keep`, for pruning them."""
    named = {job if isinstance(job, str) else job.name: job for job in jobs}
    try:
        return client.count_losses(list(named), keep_archived_runs=keep)
    except Unavailable:
        raise
    except ApiError:
        return {name: without_count(job) for name, job in named.items()}


def without_count(job: Job | str) -> Losses:
    """What the job itself shows."""
    unknown = partial(Losses, archived_run_count=None, waiting_run_count=None, owed_count=None)
    if isinstance(job, str):
        return unknown(timer_count=None, failed_run_count=None)
    return unknown(timer_count=job.deferred_run_count, failed_run_count=job.dead_letter_count)


def of_cancelling(
    client: Client, *, runs: Sequence[str] = (), job: str = "", keys: Sequence[str] = ()
) -> dict[str, Losses]:
    """Counts for cancelling each of some runs, or some keys of a job."""
    jobs = [job] if job else []
    try:
        return client.count_losses(jobs, runs=runs, keys=keys)
    except Unavailable:
        raise
    except ApiError:
        return dict.fromkeys([*jobs, *runs], Losses(timer_count=None))
