"""Prints what will happen to the jobs of a deploy, and fails a deploy that has warnings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import click

from tocsin._specs.job_outlook import Outlooks
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.cli._files import warn, warning_count
from tocsin.cli._json import instant_json

strict_option = click.option(
    "--strict",
    is_flag=True,
    help="Store nothing and exit with 1 if a job will not run, a change has no effect, or reading "
    "the definitions gives a warning, as an empty variable outside env does.",
)
fail_on_warning_option = click.option(
    "--fail-on-warning",
    is_flag=True,
    help="Like --strict, but for every warning, including those about schedules, scripts and "
    "waiting runs. Later releases can add warnings.",
)


def enforce(outlooks: Outlooks, printed: Sequence[object]) -> None:
    """Ends a strict command if it has objections, or has `printed` warnings about its files."""
    objections = outlooks.objections()
    warn(objections)
    if count := len(objections) + len(printed):
        _note_failure("--strict", count)
        if outlooks.stopped() and objections:
            _output.note(
                "hint: if that is expected, as in a rollback during a pause, leave out --strict"
            )
        click.get_current_context().exit(1)


def enforce_none(outlooks: Outlooks) -> None:
    """Prints the objections, and ends the command if it has printed any warning at all."""
    warn(outlooks.objections())
    if count := warning_count():
        _note_failure("--fail-on-warning", count)
        _output.note("hint: if the warnings are expected, deploy once without that option")
        click.get_current_context().exit(1)


def _note_failure(option: str, count: int) -> None:
    found = "1 warning" if count == 1 else f"{count:,} warnings"
    _output.note(f"error: nothing was stored, because of {option} and {found}")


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
