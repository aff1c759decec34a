"""`tocsin calendar`: sets of local time at which the jobs that name them do not run."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

import click

from tocsin._specs.calendar_file import read_calendar
from tocsin._specs.times import shown_instant
from tocsin.calendar import Calendar, CalendarDates, CalendarPreview, CalendarWindow
from tocsin.cli import _complete, _output
from tocsin.cli._files import BadInput, read_text
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._output import Column
from tocsin.cli._values import BOUND
from tocsin.errors import ConfigError

if TYPE_CHECKING:
    from tocsin.client import Client

POLL_S = 0.2  # between two looks at a change that is waited for


@click.group()
@global_options
def calendar() -> None:
    """Manage calendars of times when jobs must not run.

    A calendar is a named set of local times, such as holidays or nights, in one namespace. Attach
    it with `tocsin job create --exclude`. An occurrence at an excluded time is skipped or moved to
    the next allowed time.

    \b
    Examples:
      tocsin calendar apply -f holidays.yaml
      tocsin calendar preview holidays
      tocsin job create report --cron '30 2 * * *' --command ./report --exclude holidays
    """


_FILE = click.option(
    "-f",
    "--file",
    required=True,
    metavar="FILE",
    help="YAML file with the calendar; - reads stdin.",
)


@calendar.command(short_help="Create or update a calendar.")
@_FILE
@click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
@click.option(
    "--wait", is_flag=True, help="Wait until all jobs that use the calendar are replanned."
)
@global_options
@pass_settings
def apply(settings: Settings, /, *, file: str, dry_run: bool, wait: bool) -> None:
    """Create or update a calendar from a file.

    Jobs that use the calendar are replanned. Occurrences that were due before the change follow the
    old calendar. Later ones follow the new calendar, even while replanning is in progress.

    \b
    The file:
      name: billing/holidays
      time_zone: Europe/Berlin
      dates: [2026-12-25, 2026-12-31 to 2027-01-01]
      weekly:
        - {days: SAT-SUN}
        - {days: [MON, TUE], from: 22:00, to: 06:00}
      cron: ["* 12 * * *"]

    \b
    Examples:
      tocsin calendar apply -f holidays.yaml --dry-run
      tocsin calendar apply -f holidays.yaml --wait
    """
    wanted = _read(file)
    with settings.client() as client:
        applied = client.apply_calendar(wanted, validate_only=dry_run)
        stored = applied.calendar
        if wait and not dry_run:
            stored = _wait(client, stored)
    verb = "create" if applied.created else "update" if applied.changed else ""
    done = f"would {verb}" if dry_run else f"{verb}d"
    sentence = f"{done} {stored.name}" if verb else f"no change to {stored.name}"
    reached = f"; {_shown_change(stored)}" if applied.changed and stored.change else ""
    _output.show_object(
        settings,
        lambda: as_json(stored),
        name=stored.name,
        text=lambda: click.echo(_output.safe(sentence + reached)),
    )


def _read(file: str) -> Calendar:
    """Reads the calendar in a file.

    Raises:
        click.UsageError: the file cannot be read.
        BadInput: with everything that is wrong in it.
    """
    try:
        return read_calendar(read_text(file), "stdin" if file == "-" else file)
    except ConfigError as error:
        raise BadInput(str(error)) from error


def _wait(client: Client, stored: Calendar) -> Calendar:
    while stored.change is not None and stored.change.end_time is None:
        time.sleep(POLL_S)
        stored = client.get_calendar(stored.name)
    return stored


@calendar.command("list", short_help="List calendars.")
@click.argument("namespace", default="", shell_complete=_complete.namespaces)
@global_options
@pass_settings
def list_(settings: Settings, /, *, namespace: str) -> None:
    """List the calendars in NAMESPACE, or in all namespaces, sorted by name.

    \b
    Examples:
      tocsin calendar list
      tocsin calendar list billing -o name
    """
    with settings.client() as client:
        found = list(client.list_calendars(parent=namespace))
    _output.show_list(
        settings,
        found,
        [
            Column("CALENDAR", lambda one: one.name),
            Column("ZONE", lambda one: one.time_zone),
            Column("JOBS", lambda one: str(one.job_count), right=True),
            Column("LAST CHANGE", _shown_change),
            Column("DESCRIPTION", lambda one: one.description),
        ],
        to_json=as_json,
        name=lambda one: one.name,
        empty="no calendars",
    )


@calendar.command(short_help="Show a calendar.")
@click.argument("name", shell_complete=_complete.calendars)
@global_options
@pass_settings
def get(settings: Settings, /, *, name: str) -> None:
    """Show a calendar's rules and the progress of its last change.

    \b
    Examples:
      tocsin calendar get billing/holidays
    """
    with settings.client() as client:
        found = client.get_calendar(name)
    _output.show_object(
        settings, lambda: as_json(found), name=found.name, text=lambda: _print(found)
    )


@calendar.command(short_help="Delete calendars.")
@click.argument(
    "names", nargs=-1, required=True, metavar="NAME...", shell_complete=_complete.calendars
)
@global_options
@pass_settings
def delete(settings: Settings, /, *, names: Sequence[str]) -> None:
    """Delete calendars in the order given. A calendar that jobs use cannot be deleted.

    \b
    Examples:
      tocsin calendar delete billing/holidays
    """
    with settings.client() as client:
        for name in names:
            client.delete_calendar(name)
            _output.note(f"deleted {name}")


@calendar.command(short_help="Show what a calendar excludes.")
@click.argument("name", required=False, shell_complete=_complete.calendars)
@click.option(
    "-f", "--file", metavar="FILE", help="Preview the calendar in this file; - reads stdin."
)
@click.option(
    "--after",
    type=BOUND,
    metavar="TIME",
    help="Start at this time; a date means midnight UTC.  [default: now]",
)
@click.option(
    "-n",
    "--count",
    type=Whole(1, 1000),
    default=5,
    show_default=True,
    help="Number of periods to show.",
)
@global_options
@pass_settings
def preview(
    settings: Settings,
    /,
    *,
    name: str | None,
    file: str | None,
    after: datetime | None,
    count: int,
) -> None:
    """Show the next periods excluded by the calendar NAME, or by a calendar file.

    The cluster computes the preview. Nothing is stored.

    \b
    Examples:
      tocsin calendar preview billing/holidays
      tocsin calendar preview -f holidays.yaml --after 2026-12-01 -n 10
    """
    if bool(name) == bool(file):
        raise click.UsageError("give either a calendar name or --file")
    with settings.client() as client:
        what = name or _read(file or "")
        found = client.preview_calendar(what, after=after, count=count)
    _output.show_object(
        settings, lambda: as_json(found), name=name or "", text=lambda: _print_preview(found)
    )


def _print(found: Calendar) -> None:
    _output.fields(
        [
            ("calendar", found.name),
            ("zone", found.time_zone),
            *[("dates", _shown_dates(dates)) for dates in found.dates],
            *[("weekly", _shown_window(window)) for window in found.windows],
            *[("cron", expression) for expression in found.crons],
            ("description", found.description or "-"),
            ("jobs", str(found.job_count)),
            ("last change", _shown_change(found)),
            ("uid, etag", f"{found.uid}, {found.etag}"),
            ("created", shown_instant(found.create_time)),
            ("updated", shown_instant(found.update_time)),
        ]
    )


def _print_preview(found: CalendarPreview) -> None:
    if found.stretches:
        _output.table(
            ["FROM", "TO", "UTC", "RULES"],
            [
                [
                    one.local_from,
                    one.local_to or "forever",
                    shown_instant(one.from_time),
                    "; ".join(one.rules),
                ]
                for one in found.stretches
            ],
        )
    for warning in found.warnings:
        _output.note(f"warning: {warning}")


def _shown_dates(dates: CalendarDates) -> str:
    return str(dates.first) if dates.first == dates.last else f"{dates.first} to {dates.last}"


def _shown_window(window: CalendarWindow) -> str:
    days = ",".join(str(day)[:3] for day in window.weekdays)
    return f"{days} {window.start}-{window.end}"


def _shown_change(found: Calendar) -> str:
    change = found.change
    if change is None:
        return "-"
    if change.end_time is None:
        return f"in progress: {change.done_count} of {change.total_count} jobs replanned"
    return f"{change.done_count} jobs replanned by {shown_instant(change.end_time)}"
