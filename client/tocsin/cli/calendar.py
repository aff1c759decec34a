"""`tocsin calendar`: calendars of local times at which jobs must not run."""

import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

import click

from tocsin._specs.calendar_file import CalendarDocument
from tocsin._specs.times import shown_instant
from tocsin.calendar import (
    Calendar,
    CalendarApplied,
    CalendarDates,
    CalendarPreview,
    CalendarStretch,
    CalendarWindow,
)
from tocsin.cli import _complete, _denials, _output
from tocsin.cli._calendar_files import explained, load
from tocsin.cli._files import recursive_option
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, partial_option, pass_settings
from tocsin.cli._output import Column
from tocsin.cli._values import BOUND
from tocsin.errors import ApiError, InvalidArgument, NotAllowed
lazy from tocsin.client import Client

RULES_SHOWN = 100  # printed by a dry run
POLL_S = 0.2  # between checks while waiting for a change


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


_ZONE = click.option(
    "--tz",
    default="",
    metavar="ZONE",
    help="Time zone of the calendar.  [default: the file's, or UTC]",
)


@calendar.command(short_help="Create or update a calendar.")
@click.option(
    "-f",
    "--file",
    "paths",
    multiple=True,
    required=True,
    metavar="FILE",
    help="YAML, JSON or iCalendar (.ics) file, or a directory; - reads stdin.  [repeatable]",
)
@recursive_option
@click.option(
    "--name",
    default="",
    metavar="NAME",
    help="Name of the calendar.  [default: the name key, or the name of the .ics file]",
)
@_ZONE
@click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
@click.option(
    "--wait", is_flag=True, help="Wait until all jobs that use the calendar are replanned."
)
@global_options
@pass_settings
def apply(
    settings: Settings,
    /,
    *,
    paths: Sequence[str],
    recursive: bool,
    name: str,
    tz: str,
    dry_run: bool,
    wait: bool,
) -> None:
    """Create or update calendars from files. An .ics file excludes its all-day events.

    Jobs that use the calendar are replanned. Occurrences that were due before the change follow the
    old calendar. Later ones follow the new calendar, even while replanning is in progress. So do
    moved times that still wait, and the times of a pause or a backlog. --dry-run warns if the
    change excludes any of those.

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
      tocsin calendar apply -f holidays.ics --name billing/holidays --tz Europe/Berlin
    """
    documents = load(paths, zone=tz, name=name, recursive=recursive)
    results: list[CalendarApplied] = []
    with settings.client() as client:
        if len(documents) > 1:
            _validate_all(client, documents)
        for document in documents:
            with explained(document):
                applied = client.apply_calendar(document.calendar, validate_only=dry_run)
            # The cluster rejects a change while the previous one is in progress.
            if not dry_run and (wait or document is not documents[-1]):
                applied = replace(applied, calendar=_wait(client, applied.calendar))
            results.append(applied)
            for warning in applied.warnings:
                _output.note(f"warning: {warning}")
            if dry_run:
                _note_rules(document)
    if len(results) == 1:
        _output.show_object(
            settings,
            lambda: as_json(applied.calendar),
            name=applied.calendar.name,
            text=lambda: click.echo(_output.safe(_outcome(applied, dry_run))),
        )
        return
    _output.show_list(
        settings,
        results,
        [Column("RESULT", lambda one: _outcome(one, dry_run))],
        to_json=lambda one: as_json(one.calendar),
        name=lambda one: one.calendar.name,
        empty="no calendars",
    )


def _note_rules(document: CalendarDocument) -> None:
    """Lists what a file excludes. An event is listed once, with its next date."""
    today = str(datetime.now(UTC).date())
    upcoming: dict[str, str] = {}
    for dates, title in document.events:
        if str(dates.last) >= today:
            upcoming.setdefault(title, f"{_shown_dates(dates)}  {title}")
    lines = [*upcoming.values()] or [" ".join(rule) for rule in _rules(document.calendar)]
    _output.note(f"{document.calendar.name} would exclude:")
    for line in lines[:RULES_SHOWN]:
        _output.note(f"  {line}")
    if len(lines) > RULES_SHOWN:
        _output.note(f"  and {len(lines) - RULES_SHOWN} more")


def _outcome(applied: CalendarApplied, dry_run: bool) -> str:
    stored = applied.calendar
    verb = "create" if applied.created else "update" if applied.changed else ""
    done = f"would {verb}" if dry_run else f"{verb}d"
    sentence = f"{done} {stored.name}" if verb else f"no change to {stored.name}"
    reached = f"; {_shown_change(stored)}" if applied.changed and stored.change else ""
    return sentence + reached


def _wait(client: Client, stored: Calendar) -> Calendar:
    while stored.change is not None and stored.change.end_time is None:
        time.sleep(POLL_S)
        stored = client.get_calendar(stored.name)
    return stored


@calendar.command("list", short_help="List calendars.")
@click.argument("namespace", default="", shell_complete=_complete.namespaces)
@partial_option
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
@_ZONE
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
    tz: str,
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
    if tz and not file:
        raise click.UsageError("--tz needs --file")
    documents = load([file], zone=tz) if file else []
    if len(documents) > 1:
        raise click.UsageError(f"{file} has {len(documents)} calendars; preview needs one")
    with settings.client() as client:
        if name:
            found = client.preview_calendar(name, after=after, count=count)
        else:
            with explained(documents[0]):
                found = client.preview_calendar(documents[0].calendar, after=after, count=count)
    events = documents[0].events if documents else ()
    _output.show_object(
        settings,
        lambda: as_json(found),
        name=name or "",
        text=lambda: _print_preview(found, events),
    )


def _print(found: Calendar) -> None:
    _output.fields(
        [
            ("calendar", found.name),
            ("zone", found.time_zone),
            *_rules(found),
            ("description", found.description or "-"),
            ("jobs", str(found.job_count)),
            ("last change", _shown_change(found)),
            ("uid, etag", f"{found.uid}, {found.etag}"),
            ("created", shown_instant(found.create_time)),
            ("updated", shown_instant(found.update_time)),
        ]
    )


def _rules(found: Calendar) -> list[tuple[str, str]]:
    return [
        *[("dates", _shown_dates(dates)) for dates in found.dates],
        *[("weekly", _shown_window(window)) for window in found.windows],
        *[("cron", expression) for expression in found.crons],
    ]


def _titles(stretch: CalendarStretch, events: Sequence[tuple[CalendarDates, str]]) -> list[str]:
    """The events in a period of whole days. Its end is the day after the last."""
    first, end = stretch.local_from[:10], stretch.local_to[:10] or "9999"
    found = (
        title for dates, title in events if str(dates.first) < end and str(dates.last) >= first
    )
    return list(dict.fromkeys(found))


def _print_preview(found: CalendarPreview, events: Sequence[tuple[CalendarDates, str]]) -> None:
    if found.stretches:
        _output.table(
            ["FROM", "TO", "UTC", "EVENTS" if events else "RULES"],
            [
                [
                    one.local_from,
                    one.local_to or "forever",
                    shown_instant(one.from_time),
                    "; ".join(_titles(one, events) or one.rules),
                ]
                for one in found.stretches
            ],
            spare=("UTC",),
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


def _validate_all(client: Client, documents: Sequence[CalendarDocument]) -> None:
    refused: list[tuple[str, ApiError]] = []
    for document in documents:
        try:
            with explained(document):
                client.apply_calendar(document.calendar, validate_only=True)
        except InvalidArgument as error:
            refused.append((error.message, error))
        except NotAllowed as error:
            if error.reason == "UNAUTHENTICATED":
                raise
            refused.append((f"calendar {document.calendar.name}: {error.message}", error))
    _denials.raise_all(refused, "calendars")
