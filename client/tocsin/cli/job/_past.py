"""Asks a person before a job whose one-off time is long past is created, and so runs."""

from collections.abc import Iterable
from datetime import UTC, datetime

import click

from tocsin._deploy.past import long_past_warning
from tocsin.cli import _output, _plan
from tocsin.types import Job

SHOWN_MAX = 10


def to_confirm(new: Iterable[Job]) -> list[str]:
    """One warning for each such job. A program may itself be late, so it gets none."""
    if not _plan.on_terminal():
        return []
    now = datetime.now(UTC)
    return [warning for job in new if (warning := long_past_warning(job, now))]


def confirm(warnings: list[str]) -> None:
    """Ends the command unless the user accepts."""
    if not warnings:
        return
    for warning in warnings[:SHOWN_MAX]:
        _output.note(warning)
    jobs = "it" if len(warnings) == 1 else f"{len(warnings)} such jobs"
    click.confirm(f"Create and run {jobs} now?", abort=True, err=True)
