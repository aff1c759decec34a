"""`tocsin job preview`."""

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import click

from tocsin._specs.job_builder import attributes_of, interval_warnings, schedules_of
from tocsin._specs.job_fields import (
    EXCLUSION_FIELDS,
    SCHEDULE_FIELDS,
)
from tocsin._specs.times import in_zone, shown_instant
from tocsin.cli import _complete, _output, _periods
from tocsin.cli._bridge import preview_offline
from tocsin.cli._json import as_json
from tocsin.cli._needs_node import has_node, need_node
from tocsin.cli._numbers import Whole
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli._output import Column
from tocsin.cli._sections import SectionedCommand
from tocsin.cli._values import INSTANT, usage_errors
from tocsin.cli.job._field_options import field_options
from tocsin.cli.job._flag_errors import flag_errors
from tocsin.cli.job._option_sections import option_sections
from tocsin.errors import ConfigError, Unavailable
from tocsin.types import (
    Fire,
    JobTimes,
    Preview,
)


@click.command(cls=SectionedCommand, sections=option_sections("--after", "--count", "--offline"))
@click.argument("name", required=False, shell_complete=_complete.jobs)
@field_options(*SCHEDULE_FIELDS, *EXCLUSION_FIELDS)
@click.option(
    "--after",
    type=INSTANT,
    metavar="TIME",
    help="Show occurrences after this time; a date means midnight in the job's zone.  "
    "[default: now]",
)
@click.option(
    "-n",
    "--count",
    type=Whole(1, 1000),
    default=5,
    show_default=True,
    help="Number of occurrences to show.",
)
@click.option("--offline", is_flag=True, help="Do not contact a cluster.")
@global_options
@pass_settings
@usage_errors()
@flag_errors()
def preview(
    settings: Settings, /, *, name: str | None, after: datetime | None, count: int, **options: Any
) -> None:
    """Show the next occurrences of the job NAME, or of a schedule given as options.

    The cluster computes the preview with its own cron rules, DST rules and time zone database.
    If no cluster is found, this machine computes it. Nothing is stored.

    \b
    Examples:
      tocsin job preview billing/report
      tocsin job preview --cron '30 2 * * *' --tz America/New_York --after 2027-03-13 -n 2
    """
    given = dict(options)
    zone = given["tz"]
    if after is not None:
        if name and not (zone or after.tzinfo or options["offline"]):
            with settings.client() as client:
                zone = next(iter(_periods.zones_of(client, name).values()), None)
        # --tz may apply only to --after.
        after = in_zone(after, zone or "UTC", option="--after")
        if name or not (given["cron"] or given["every_local"] or _has_local_time(given)):
            given["tz"] = None
    schedules = schedules_of(given)
    if bool(name) == bool(schedules):
        raise click.UsageError("name a job, or give a schedule: --cron, --every or --at")
    if name and given["exclude"]:
        raise click.UsageError(
            "--exclude cannot be used with a job name; a stored job has its own calendars"
        )
    calendars = attributes_of(EXCLUSION_FIELDS, given)
    if options["offline"]:
        if name or calendars:
            raise click.UsageError("--offline cannot read a stored job or calendar")
        need_node("a preview without a cluster")
        found = preview_offline(schedules, after, count)
    else:
        try:
            with settings.client() as client:
                found = client.preview(name or schedules, after=after, count=count, **calendars)
        except ConfigError, Unavailable:
            if name or calendars or settings.target or settings.credentials or not has_node():
                raise
            _output.note("no cluster found: using this machine's time zone database")
            found = preview_offline(schedules, after, count)
    found = replace(found, warnings=(*found.warnings, *interval_warnings(given)))
    if settings.output == "name":
        for fire in found.fires:
            click.echo(fire.time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
    else:
        _output.show_object(
            settings, lambda: as_json(found), name="", text=lambda: _print_preview(found)
        )


def _has_local_time(options: dict[str, Any]) -> bool:
    times = (*options["at"], options["start"], options["end"])
    return any(time and getattr(time, "tzinfo", None) is None for time in times)


def _needed(times: JobTimes) -> str:
    if times.count == 1:
        return f"{times.job} at {shown_instant(times.to_time)}"
    return f"{times.job} from {shown_instant(times.from_time)} to {shown_instant(times.to_time)}"


def _print_preview(preview: Preview) -> None:
    for description in preview.descriptions:
        click.echo(_output.safe(description))
    columns: list[Column[Fire]] = [
        Column("LOCAL TIME", lambda fire: fire.local_time),
        Column("UTC", lambda fire: shown_instant(fire.time)),
    ]
    if any(fire.dst_note for fire in preview.fires):
        columns.append(Column("CLOCK CHANGE", lambda fire: fire.dst_note))
    if any(fire.exclusion_note for fire in preview.fires):
        columns.append(Column("EXCLUDED", lambda fire: fire.exclusion_note))
    if any(fire.needs for fire in preview.fires):
        columns.append(Column("NEEDS", lambda fire: "; ".join(map(_needed, fire.needs))))
    if preview.fires:
        _output.table(
            [column.title for column in columns],
            [[column.cell(fire) for column in columns] for fire in preview.fires],
        )
    else:
        _output.note("no further occurrences")
    for warning in preview.warnings:
        _output.note(f"warning: {warning}")
