"""Prints the meaning and the warnings of schedules on stderr, for commands that store them."""

from collections.abc import Callable, Container, Iterable
from functools import cache

from tocsin._deploy.stranded import grouped
from tocsin._specs.job_documents import full_name
from tocsin.cli import _output
from tocsin.errors import ApiError
from tocsin.schedule import Cron, Schedule
from tocsin.types import Job, Preview
lazy from tocsin.client import Client

DESCRIBED_MAX = 50  # jobs; warnings cover all of them


def note_schedules(client: Client, jobs: Iterable[Job], stopped: Container[str] = ()) -> None:
    """Never fails, because the jobs may already be stored."""
    try:
        print_notes(lambda schedule: client.preview([schedule], count=1), jobs, stopped)
    except ApiError as error:
        _output.note(f"warning: cannot describe the schedules: {error}")


def print_notes(
    preview: Callable[[Schedule], Preview], jobs: Iterable[Job], stopped: Container[str] = ()
) -> None:
    """Prints what the schedules mean, and then their warnings.

    Args:
        stopped: The full names of jobs that will not run, although their definitions have times.
    """
    preview = cache(preview)
    scheduled = [job for job in jobs if job.schedules]
    for job in scheduled[:DESCRIBED_MAX]:
        is_stopped = job.paused or full_name(job.name) in stopped
        verb = "is defined to run" if is_stopped else "runs"
        for schedule in job.schedules:
            _output.note(f"{job.name} {verb} {preview(schedule).descriptions[0]}")
    if others := scheduled[DESCRIBED_MAX:]:
        _output.note(f"{len(others)} more jobs have schedules; see tocsin job preview JOB")
    for line in _warnings(preview, scheduled):
        _output.note(f"warning: {line}")


def schedule_warnings(client: Client, jobs: Iterable[Job]) -> list[str]:
    """The warnings that `note_schedules` prints."""
    preview = cache(lambda schedule: client.preview([schedule], count=1))
    return _warnings(preview, (job for job in jobs if job.schedules))


def _warnings(preview: Callable[[Schedule], Preview], jobs: Iterable[Job]) -> list[str]:
    """Each distinct warning once, with the jobs that it applies to."""
    warnings: list[tuple[str, list[str]]] = []
    for job in jobs:
        found: list[str] = []
        for schedule in job.schedules:
            if isinstance(schedule, Cron):
                found += preview(schedule).warnings
        warnings.append((job.name, found))
    return grouped(warnings)
