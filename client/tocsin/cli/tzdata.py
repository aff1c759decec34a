"""`tocsin cluster tzdata`: shows, plans and applies updates of the time zone database."""

import itertools
import time
from collections.abc import Iterator
from dataclasses import replace

import click

from tocsin._specs.times import shown_instant
from tocsin.calendar import WideChangeProgress
from tocsin.cli import _output
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.types import TzdataApplied, TzdataMove, TzdataPlan, TzdataStatus
lazy from tocsin.client import Client

POLL_S = 0.2  # between checks while waiting for a change
MOVES_SHOWN = 1_000  # the default for --limit


@click.group()
@global_options
def tzdata() -> None:
    """Show and update the time zone database that the cluster uses.

    Installing a new tzdata release on a node does not change any schedule. Install it on every
    node, review the plan, then apply it.

    \b
    Examples:
      tocsin cluster tzdata status
      tocsin cluster tzdata plan
      tocsin cluster tzdata apply
    """


@tzdata.command(short_help="Show the active and installed releases.")
@global_options
@pass_settings
def status(settings: Settings) -> None:
    """Show the active release, each node's installed release, and the progress of an update.

    \b
    Examples:
      tocsin cluster tzdata status
      tocsin cluster tzdata status -o json | jq -r .release
    """
    with settings.client() as client:
        found = client.tzdata_status()
    _output.show_object(
        settings, lambda: as_json(found), name=found.release, text=lambda: _print_status(found)
    )


@tzdata.command(short_help="List the occurrences that an update would move.")
@click.option(
    "-n",
    "--limit",
    type=Whole(1),
    default=MOVES_SHOWN,
    show_default=True,
    help="Maximum jobs to list.",
)
@global_options
@pass_settings
def plan(settings: Settings, /, *, limit: int) -> None:
    """List the occurrences that the leader's tzdata release would move. Changes nothing.

    Prints one line per affected job: the first occurrence in the next two years that moves. LATE
    marks an occurrence that fires immediately because its new time has passed. DECIDED lists new
    times that will not fire, because the same local time was already processed under the old rules.

    \b
    Examples:
      tocsin cluster tzdata plan
      tocsin cluster tzdata plan -o json | jq -r '.moves[] | select(.late) | .job'
    """
    with settings.client() as client:
        found = _merged_pages(client.plan_tzdata(), limit)
    _output.show_object(
        settings,
        lambda: as_json(found),
        name=found.new_release,
        text=lambda: _print_plan(found, limit),
    )


@tzdata.command(short_help="Switch to the leader's release.")
@click.option("--no-wait", is_flag=True, help="Do not wait until all jobs are replanned.")
@global_options
@pass_settings
def apply(settings: Settings, /, *, no_wait: bool) -> None:
    """Switch to the leader's tzdata release and wait until all jobs are replanned.

    Every node must have the release installed. Occurrences are matched by local time. An
    unprocessed one fires at its new time, or immediately if that has passed; a processed one does
    not fire again. The update continues if this command is interrupted or the leader changes, and
    is safe to repeat.

    \b
    Examples:
      tocsin cluster tzdata apply
      tocsin cluster tzdata apply --no-wait && tocsin cluster tzdata status
    """
    with settings.client() as client:
        done = client.apply_tzdata()
        if not no_wait:
            done = _waited(client, done)
    _output.show_object(
        settings, lambda: as_json(done), name=done.release, text=lambda: _print_applied(done)
    )


def _waited(client: Client, done: TzdataApplied) -> TzdataApplied:
    while done.change is not None and done.change.end_time is None:
        time.sleep(POLL_S)
        now = client.tzdata_status()
        if now.change is None or now.change.id != done.change.id:
            break  # the cluster no longer tracks this change
        done = replace(done, change=now.change)
    return done


def _merged_pages(pages: Iterator[TzdataPlan], limit: int) -> TzdataPlan:
    """Merges the pages, up to `limit` moves. `next_page_token` is set if there are more."""
    found = next(pages)
    moves = list(found.moves)
    token = found.next_page_token
    while token and len(moves) <= limit:
        page = next(pages)
        moves += page.moves
        token = page.next_page_token
    return replace(
        found,
        moves=tuple(itertools.islice(moves, limit)),
        next_page_token=token if len(moves) <= limit else token or "more",
    )


def _print_status(found: TzdataStatus) -> None:
    _output.table(
        ["NODE", "REACHABLE", "TZDATA"],
        [[one.id, "yes" if one.reachable else "NO", one.release or "-"] for one in found.members],
    )
    click.echo(
        f"the cluster uses {found.release or '-'}, the leader has {found.leader_release}; "
        f"{found.zoned_job_count} jobs use a time zone"
    )
    if found.change is not None:
        click.echo(_change_words(found.change))


def _print_plan(found: TzdataPlan, limit: int) -> None:
    if found.release == found.new_release:
        click.echo(f"the cluster already uses {found.release}")
        return
    if found.moves:
        _output.table(
            ["JOB", "ZONE", "LOCAL TIME", "NOW PLANNED", "WILL BE", "NOTE"],
            [_row(move) for move in found.moves],
        )
    zones = len(found.changed_zones)
    click.echo(
        f"{found.release} to {found.new_release}: rules change in {zones} zones in use, "
        f"{len(found.moves)} jobs move"
    )
    if found.next_page_token:
        click.echo(f"more jobs are affected: raise --limit above {limit}")


def _row(move: TzdataMove) -> list[str]:
    notes = ["LATE: fires immediately"] if move.late else []
    if move.decided_time:
        notes.append("DECIDED " + ", ".join(map(shown_instant, move.decided_time[:3])))
    return [
        move.job,
        move.time_zone,
        move.local_time or move.local_new_time,
        shown_instant(move.old_time),
        shown_instant(move.new_time),
        "; ".join(notes),
    ]


def _print_applied(done: TzdataApplied) -> None:
    before = "already " if done.repeated else ""
    click.echo(f"the cluster {before}uses {done.release}")
    if done.change is not None:
        click.echo(_change_words(done.change))


def _change_words(change: WideChangeProgress) -> str:
    if change.end_time is None:
        return f"update in progress: {change.done_count} of {change.total_count} jobs replanned"
    return f"update complete: {change.done_count} jobs replanned by " + shown_instant(
        change.end_time
    )
