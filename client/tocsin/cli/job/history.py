"""`tocsin job history`, and the past definitions for `tocsin job export --as-of`."""

from collections.abc import Sequence
from datetime import datetime
from itertools import islice
from typing import Any

import click

from tocsin._job_masking import masked, masked_versions
from tocsin._specs.job_diff import history_lines
from tocsin._specs.relative_times import parse_past_time
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings, stale_option
from tocsin.cli._reach import note_reach
from tocsin.cli._values import Parsed
from tocsin.errors import NotFound
from tocsin.types import ArchiveReach, Job, JobChange
lazy from tocsin.client import Client

NAMES_SHOWN = 10


@click.command()
@click.argument("name", metavar="JOB|NAMESPACE/", shell_complete=_complete.jobs)
@click.option(
    "--limit", type=Whole(min=0), default=20, show_default=True, help="Maximum changes; 0 for all."
)
@stale_option
@global_options
@pass_settings
def history(settings: Settings, /, *, name: str, limit: int, stale: bool) -> None:
    """Show the changes to a job's definition, newest first, even if the job was deleted.

    With NAMESPACE/, show the changes to all of its jobs, such as those of the last deploy.

    This needs the archive. To get a definition back, pass its time to `tocsin job export --as-of`.

    \b
    Examples:
      tocsin job history hello
      tocsin job history default/
    """
    reaches: list[ArchiveReach] = []
    with settings.client() as client:
        found = client.job_history(name, stale_ok=stale, on_reach=reaches.append)
        changes = list(islice(found, limit + 1) if limit else found)
    if limit and len(changes) > limit:
        changes = changes[:limit]
        _output.note(f"showing the newest {limit}: --limit 0 shows all")
    if settings.output in ("table", "wide") and changes:
        for change in changes:
            _print(change, with_name=name.endswith("/"))
    else:
        _output.show_list(settings, changes, [], to_json=_json, name=_time, empty="no changes")
    note_reach(reaches)


def _time(change: JobChange) -> str:
    return shown_instant(change.time, milliseconds=True)


def _print(change: JobChange, *, with_name: bool) -> None:
    who = f" by {change.principal}" if change.principal else ""
    what = f"{change.job} {change.kind}" if with_name else change.kind
    heading = f"{_time(change)}  {what}{who}{', before a restore' * change.before_restore}"
    for line in (heading, *history_lines(change)):
        click.echo(_output.safe(line))


def _json(change: JobChange) -> dict[str, Any]:
    """Converts the definitions separately, so that their payloads are text as in `job get`."""
    before, after = change.before, change.after
    if before and after:
        before, after = masked_versions(before, after)
    else:
        before, after = before and masked(before), after and masked(after)
    jobs = {"before": before, "after": after}
    return as_json(change) | {key: as_json(job) for key, job in jobs.items() if job}


as_of_option = click.option(
    "--as-of",
    type=Parsed("TIME", lambda text: parse_past_time(text, "--as-of")),
    metavar="TIME",
    help="Export the definitions of this past time from the archive: 2026-11-29T07:00Z, -20m, "
    "'2h ago', or 14:00 in this machine's zone. Fails unless the result is complete.",
)


def jobs_as_of(client: Client, names: Sequence[str], time: datetime) -> list[Job]:
    """The past definitions of jobs and namespaces. Warns of the jobs that were created since."""
    found: dict[str, Job] = {}
    for name in names:
        parent = client._parent_of(name)
        if not (jobs := client.jobs_as_of(parent, time)):
            what = parent if "/" in parent else f"in namespace {parent}"
            message = f"there was no job {what} at {shown_instant(time, milliseconds=True)}"
            raise NotFound(message, reason="JOB_NOT_FOUND")
        found.update((job.name, job) for job in jobs)
        present = () if "/" in parent else client.list_jobs(parent)
        if newer := [job.name for job in present if job.name not in found]:
            more = f" and {len(newer) - NAMES_SHOWN} more" if len(newer) > NAMES_SHOWN else ""
            _output.note(
                "warning: without --prune --all-owners, applying this does not delete the jobs "
                "that were created since: "
                f"{', '.join(newer[:NAMES_SHOWN])}{more}"
            )
    return list(found.values())
