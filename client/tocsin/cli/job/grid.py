"""`tocsin job grid`: the state of a pipeline's or a namespace's jobs by day or hour."""

from datetime import datetime, time, tzinfo
from itertools import groupby

import click

from tocsin._display import covering
from tocsin._specs.times import in_zone, known_zone, parse_instant
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings, stale_option
from tocsin.cli._periods import zones_of
from tocsin.cli._values import Parsed
from tocsin.graph import GridCell, JobGrid

NOTES_MAX = 20

# The mark, word and colour of each state.
_STATES = {
    "succeeded": ("+", "succeeded", "green"),
    "covered": ("=", "covered", "magenta"),
    "failed": ("F", "failed", "red"),
    "cancelled": ("C", "cancelled", "red"),
    "missed": ("M", "missed", "red"),
    "deleted": ("D", "job was deleted", "red"),
    "skipped": ("S", "skipped", "yellow"),
    "paused": ("P", "paused", "yellow"),
    "blocked": ("B", "blocked", "yellow"),
    "waiting": ("W", "waiting", "yellow"),
    "retry_wait": ("R", "retrying", "yellow"),
    "leased": (">", "running", "blue"),
    "pending": ("~", "pending", None),
    "out_of_date": ("O", "out of date", "yellow"),
    "handled": ("H", "handled before a restore", None),
    "not_due": ("_", "not due", None),
    "unknown": ("?", "unknown", None),
    "excluded": ("-", "excluded", None),
    "": (".", "nothing scheduled", None),
}
_TO_REPAIR = ("failed", "cancelled", "missed", "skipped", "out_of_date")
_TIME = Parsed("time", parse_instant)


@click.command()
@click.argument("name", metavar="JOB", shell_complete=_complete.jobs)
@click.option(
    "--by",
    "period",
    type=click.Choice(["day", "hour"]),
    default="day",
    show_default=True,
    help="The length of a column.",
)
@click.option(
    "--from",
    "start",
    type=_TIME,
    help="A date or time in the first of at most 168 columns.  [default: 30 days or 24 hours]",
)
@click.option(
    "--through",
    "end",
    type=_TIME,
    help="The last day, or a time in the last column.  [default: now]",
)
@click.option(
    "--tz",
    "zone",
    type=Parsed("zone", known_zone),
    help="The time zone of the columns, --from and --through.  [default: that of the job's days, "
    "or the one that a namespace's jobs share, or UTC]",
)
@click.option(
    "--limit", type=Whole(min=1), default=100, show_default=True, help="Maximum jobs to show."
)
@stale_option
@global_options
@pass_settings
def grid(
    settings: Settings,
    /,
    *,
    name: str,
    period: str,
    start: datetime | None,
    end: datetime | None,
    zone: tzinfo | None,
    limit: int,
    stale: bool,
) -> None:
    """Show the jobs linked to JOB, or those of a namespace (billing/), by day or hour.

    Each job follows its upstream jobs. A cell has the state that most needs attention among the
    job's scheduled times in that period. A pipeline shows at most 100 jobs.

    \b
    Examples:
      tocsin job grid report
      tocsin job grid billing/ --by hour --from 2026-11-01 --through 2026-11-02 --tz Europe/Berlin
    """
    if end is not None and end.time() == time() and end.tzinfo is None:
        end = datetime.combine(end, time.max)
    with settings.client() as client:
        if zone is None:
            zones = set(zones_of(client, name).values())
            zone = known_zone(zones.pop() if len(zones) == 1 else "UTC")
        first = start and in_zone(start, str(zone), option="--from")
        last = end and in_zone(end, str(zone), option="--through")
        found = client.job_grid(
            name,
            first,
            last,
            period=period,
            time_zone=str(zone),
            max_jobs=limit,
            stale_ok=stale,
            with_archived=True,
        )
    if settings.output == "name":
        for row in found.rows:
            click.echo(_output.safe(row.job))
    else:
        _output.show_object(
            settings, lambda: as_json(found), name="", text=lambda: _print(found, period, zone)
        )


def _print(found: JobGrid, period: str, zone: tzinfo) -> None:
    if not found.rows:
        _output.note("no jobs")
        return
    starts = [start.astimezone(zone) for start in found.column_time]
    above, below = ("%b", "%d") if period == "day" else ("%b %d", "%H")
    names = [_output.safe("  " * min(row.level, 4) + row.job) for row in found.rows]
    width = max(len(str(zone)), *map(len, names))
    groups = [(text, len(list(group))) for text, group in groupby(f"{s:{above}}" for s in starts)]
    top = "".join(
        f" {text if len(text) <= 3 * size else ''}".ljust(3 * size) for text, size in groups
    )
    click.echo(f"{zone!s:<{width}} {top}".rstrip())
    click.echo(f"{'JOB':<{width}} " + "".join(f" {start:{below}}" for start in starts))
    used = set()
    for name, row in zip(names, found.rows, strict=True):
        states = [_state(cell) for cell in row.cells]
        used.update(states)
        marks = (click.style(_STATES[state][0], fg=_STATES[state][2]) for state in states)
        click.echo(f"{name:<{width}} " + "".join(f"  {mark}" for mark in marks))
    legend = (f"{mark} {word}" for state, (mark, word, _) in _STATES.items() if state in used)
    click.echo("\n" + "   ".join(legend))
    notes = [
        f"{row.job} {start:{above} {below}{':%M' * (period == 'hour')}}: {note}"
        for row in found.rows
        for start, cell in zip(starts, row.cells, strict=True)
        if (note := _note(cell))
    ]
    if len(notes) > NOTES_MAX:
        notes[NOTES_MAX:] = [f"and {len(notes) - NOTES_MAX} more; -o json has them all"]
    notes += (f"{row.job}: {note}" for row in found.rows for note in row.gap_notes)
    if found.truncated:
        notes.append(f"only {len(found.rows)} jobs are shown")
    if notes:
        click.echo("\n" + "\n".join(map(_output.safe, notes)))


def _state(cell: GridCell) -> str:
    return "blocked" if cell.blocked else cell.state if cell.state in _STATES else "unknown"


def _note(cell: GridCell) -> str:
    parts = []
    if cell.state in _TO_REPAIR:
        done = f"{cell.succeeded_count} of {cell.count}{'+' * cell.truncated} done"
        parts += [cell.state, done if cell.count > 1 else "", cell.run]
    if cell.state == "out_of_date":
        parts.append("redo it with job backfill --again --downstream")
    if cell.covering_run_count:
        parts.append(covering(cell.covering_run_count, cell.covered_count))
    return "; ".join(filter(None, parts))
