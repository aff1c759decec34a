"""Prints what will happen to the jobs of a deploy, and fails a deploy that has warnings."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import click

from tocsin._deploy.outlook import Outlooks
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.cli._files import warn, warning_count
from tocsin.cli._json import instant_json

fail_on_warning_option = click.option(
    "--fail-on-warning",
    is_flag=True,
    help="Store nothing and exit with 1 if there is any warning, such as that a job is paused. "
    "Later releases can add warnings.",
)


def enforce_none(outlooks: Outlooks) -> None:
    """Ends the command if it has printed any warning at all, or could not check a job."""
    warn(outlooks.unchecked())
    if count := warning_count():
        found = "1 warning" if count == 1 else f"{count:,} warnings"
        _output.note(f"error: nothing was stored, because of --fail-on-warning and {found}")
        _output.note("hint: if the warnings are expected, deploy once without that option")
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
