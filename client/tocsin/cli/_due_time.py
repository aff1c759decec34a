"""The `--at` option of the commands that say when a triggered run is due."""

from datetime import datetime, timedelta

import click

from tocsin._specs.relative_times import RelativeTime, parse_time, resolve_time
from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.cli._values import Parsed
lazy from tocsin.types import Run

PAST_MIN = timedelta(minutes=1)  # A script that passes the current time gets no warning.

at_option = click.option(
    "--at",
    type=Parsed("time", parse_time),
    metavar="TIME",
    help="Run at this time, such as 2026-11-29T07:00Z, '2026-11-29 08:00 Europe/Berlin', or "
    "'tomorrow 09:00' in this machine's zone.",
)


def time_or_delay(
    at: datetime | RelativeTime | None, delay: timedelta | None
) -> tuple[datetime | None, timedelta | None]:
    """Converts `--at` and `--delay`, of which at most one is set, to the client's arguments."""
    if at is None:
        return None, delay
    if isinstance(at, RelativeTime) and isinstance(at.when, timedelta):
        # As a delay, `+2h` is the same request when it is repeated with its request id.
        return None, at.when
    if isinstance(at, datetime) and at.tzinfo is None:
        raise click.UsageError("--at needs a time zone: end it in Z, an offset or a zone's name")
    return resolve_time(at, None, option="--at"), None


def warn_if_past(at: datetime | None, run: Run) -> None:
    """Warns if the cluster made the run due at once, because the requested time had passed."""
    if at is None or run.due_time is None or run.kept or run.repeated:
        return
    if run.due_time - at > PAST_MIN:
        _output.note(f"warning: {shown_instant(at)} has passed, so the run is due now")
