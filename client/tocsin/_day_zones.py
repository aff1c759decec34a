"""Finds the zone of a job's days, in which the command line and the dashboard read a date.

It must be the zone from which the job's runs get `today`, or a date would select another day's run.
"""

from collections.abc import Callable

from tocsin.params import today_zone
from tocsin.schedule import Cron
from tocsin.types import Job

DEPTH_MAX = 32  # the upstream jobs that are searched


def own_zone(job: Job) -> str:
    """The name of the zone, unless the job takes its days from `upstream_of`."""
    named = next((zone for zone in map(today_zone, job.params) if zone is not None), "")
    return named or schedule_zone(job)


def schedule_zone(job: Job) -> str:
    """The zone of a parameter that names none, in a run that has no upstream run."""
    if job.schedules and isinstance(first := job.schedules[0], Cron):
        return first.time_zone or "UTC"
    return job.day_zone or "UTC"


def upstream_of(job: Job) -> str | None:
    """The job whose days a follower has; None if it has its own."""
    if job.schedules or not job.after or any(map(today_zone, job.params)):
        return None
    first = job.after[0]
    return first if isinstance(first, str) else first.job


def zone_of(job: Job, find: Callable[[str], Job | None]) -> str:
    """The name of the zone. `find` reads an upstream job, or returns None if it cannot."""
    for _ in range(DEPTH_MAX):
        name = upstream_of(job)
        upstream = None if name is None else find(name)
        if upstream is None:
            break
        job = upstream
    return own_zone(job)
