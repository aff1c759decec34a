"""Prints the meaning and the warnings of schedules on stderr, for commands that store them."""

from collections.abc import Container, Iterable, Sequence
from functools import cache

from tocsin._deploy.schedules import Previewer, previewed_warnings, previewer
from tocsin._specs.job_documents import full_name
from tocsin.cli import _output
from tocsin.errors import ApiError
from tocsin.types import Job
lazy from tocsin.client import Client

DESCRIBED_MAX = 50  # jobs; warnings cover all of them


def note_schedules(
    client: Client, jobs: Sequence[Job], stopped: Container[str] = (), *, warn: bool = True
) -> None:
    """Never fails, because the jobs may already be stored. A deploy's plan has its own warnings."""
    try:
        print_notes(previewer(client), jobs, stopped, warn=warn)
    except ApiError as error:
        _output.note(f"warning: cannot describe the schedules: {error}")


def print_notes(
    preview: Previewer, jobs: Iterable[Job], stopped: Container[str] = (), *, warn: bool = True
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
    if warn:
        for line in previewed_warnings(preview, scheduled):
            _output.note(f"warning: {line}")
