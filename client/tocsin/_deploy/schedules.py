"""Collects the warnings about cron expressions that may not mean what they seem to."""

from collections.abc import Callable, Iterable
from functools import cache

from tocsin._deploy.stranded import grouped
from tocsin.errors import ApiError
from tocsin.schedule import Cron, Schedule
from tocsin.types import Job, Preview
lazy from tocsin.client import Client

type Previewer = Callable[[Schedule], Preview]


def previewer(client: Client) -> Previewer:
    """Many jobs share a schedule, so the cluster is asked once about each."""
    return cache(lambda schedule: client.preview([schedule], count=1))


def cron_warnings(client: Client, jobs: Iterable[Job]) -> list[str]:
    """Never fails, because a preview is not needed to store a job."""
    try:
        return previewed_warnings(previewer(client), jobs)
    except ApiError as error:
        return [f"cannot check the schedules: {error}"]


def previewed_warnings(preview: Previewer, jobs: Iterable[Job]) -> list[str]:
    """Each distinct warning once, with the jobs that it applies to."""
    return grouped(
        (job.name, preview(schedule).warnings)
        for job in jobs
        for schedule in job.schedules
        if isinstance(schedule, Cron)
    )
