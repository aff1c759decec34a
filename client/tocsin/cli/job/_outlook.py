"""Prints what will happen to the jobs of a deploy, and implements `--strict`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import click

from tocsin._specs.job_outlook import Outlooks
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.cli._files import warn
from tocsin.cli._json import instant_json

strict_option = click.option(
    "--strict",
    is_flag=True,
    help="Store nothing and exit with 1 if a job will not run, a change has no effect, or reading "
    "the definitions gives a warning, as an empty variable outside env does.",
)


def enforce(outlooks: Outlooks, printed: Sequence[object]) -> None:
    """Ends a strict command if it has objections, or has `printed` warnings about its files."""
    objections = outlooks.objections()
    warn(objections)
    if count := len(objections) + len(printed):
        found = "1 warning" if count == 1 else f"{count:,} warnings"
        _output.note(f"error: nothing was stored, because of --strict and {found}")
        if outlooks.stopped() and objections:
            _output.note(
                "hint: if that is expected, as in a rollback during a pause, leave out --strict"
            )
        click.get_current_context().exit(1)


def note_next_runs(times: Mapping[str, datetime]) -> None:
    for name, time in times.items():
        _output.note(f"{name} is next due at {shown_instant(time)}")


def note_caveats(outlooks: Outlooks) -> None:
    for line in outlooks.notes():
        _output.note(f"note: {line}")
    warn(outlooks.warnings())


def json_of(outlooks: Outlooks, name: str) -> dict[str, Any]:
    """The keys to add to a job's JSON result. There are none if its outlook is not known."""
    outlook = outlooks.by_job.get(name)
    if outlook is None:
        return {}
    time = outlooks.next_run(name)
    return {
        "willRun": outlook.will_run,
        "nextRunTime": instant_json(time) if time else None,
        "caveats": [each.message for each in outlook.caveats],
    }
