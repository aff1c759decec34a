"""`tocsin job dismiss`, and how other commands describe the failures that it dismisses."""

from __future__ import annotations

import contextlib
import difflib
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

import click

from tocsin import _advice, _failed_runs
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings, range_options
from tocsin.errors import ApiError, NotFound
from tocsin.types import Dismissal, Job, UndoneWork

if TYPE_CHECKING:
    from tocsin.client import Client

JOBS_SHOWN = 5
ROWS_SHOWN = 20
PARTS_SHOWN = 3

_COUNTED = {"older": "older item", "dropped": "failed triggered run", "retried": "triggered run"}


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@click.option("--run", metavar="RUN", default="", help="Dismiss only this run.")
@click.option("--part", metavar="NAME", default="", help="Dismiss only this part or host.")
@click.option("--note", metavar="TEXT", default="", help="The reason, for the access log.")
@range_options("Start of the range; a date means midnight UTC.  [default: the first failed time]")
@global_options
@pass_settings
def dismiss(
    settings: Settings,
    /,
    *,
    name: str,
    run: str,
    part: str,
    note: str,
    from_time: datetime | None,
    to_time: datetime | None,
) -> None:
    """Write off a job's undone work, so that it is no longer listed.

    With --part, the part counts as tolerated in each listed run that lacks it. Such a run can then
    succeed, and start the jobs that follow it. Otherwise nothing starts: the times stay failed,
    and runs that need them still wait.

    A stuck run or part is stopped only if --run or --part selects it. Triggered runs are dismissed
    unless --from is given, and the count of dropped runs is reset unless a range is given.

    \b
    Examples:
      tocsin job dismiss pay/bill --part globex --note 'account closed'
      tocsin job dismiss pay/bill --run pay/bill/20261129T010000Z
      tocsin job dismiss data/report --through 2026-11-07
    """
    if from_time and to_time and to_time < from_time:
        raise click.UsageError("--from is after the end of the range")
    with settings.client() as client:
        before = None if run or part else _listed(client, name)
        done = client.dismiss(
            name, run=run, part=part, from_time=from_time, to_time=to_time, note=note
        )
        if not (run or part):
            after = _listed(client, done.job.name)
            if after is not None:
                _note_dismissed(before or (), after)
                _note_stuck(after)
        elif part and not done.dismissals:
            _refuse_if_mistyped(client, done.job.name, part)
    job, data = done.job, as_json(done.job)
    if run or part:
        data["dismissals"] = [as_json(each) for each in done.dismissals]
        which = f"part {part}" if part else f"run {run}"
        nothing = f"nothing to dismiss: {which} is not listed as undone in {job.name}"
        if part and job.active_run_count:
            nothing += "; a failed part is listed once its run has ended or is stuck"
        text = "\n".join(map(_effect, done.dismissals)) or nothing
    else:
        text = _what_is_left(job)
    _output.show_object(settings, lambda: data, name=job.name, text=lambda: click.echo(text))


def _refuse_if_mistyped(client: Client, job: str, part: str) -> None:
    """Fails if other parts are listed, because a repair would next run the one that was meant."""
    listed = {name: None for work in client.list_undone(job) for name in work.parts}
    if not listed or part in listed:
        return
    similar = difflib.get_close_matches(part, listed, n=1)
    hint = f"did you mean {similar[0]}?" if similar else f"see {_advice.listing(job)}"
    raise NotFound(f"nothing to dismiss: part {part} is not listed as undone in {job}", hint=hint)


def _effect(done: Dismissal) -> str:
    """As in `2027-01-02 01:00:00Z succeeded without globex; pay/report starts`."""
    work = shown_instant(done.time) if done.time else done.run
    if done.result == "succeeded":
        starts = "starts" if len(done.followers) == 1 else "start"
        then = f"; {', '.join(done.followers)} {starts}" if done.followers else ""
        return f"{work} succeeded without {done.part}{then}"
    text = f"{work}: dismissed {done.part}" if done.part else f"{work}: dismissed"
    if done.result == "stopping":
        text += "; its attempt is being stopped, and may already have had its effect"
    return text


def _what_is_left(job: Job) -> str:
    text = f"{job.name} now has {_times(job)}"
    if job.dead_letter_count:
        text += f", and {_failed_runs.counted(job.failed_run_count)} still failed"
    return text


def _listed(client: Client, job: str) -> list[UndoneWork] | None:
    """None if the list cannot be read."""
    with contextlib.suppress(ApiError):
        return list(client.list_undone(client._parent_of(job)))
    return None


def _note_dismissed(before: Sequence[UndoneWork], after: Sequence[UndoneWork]) -> None:
    """Names the rows that have left the list, since a job or a range can select more than meant."""
    left = {(row.run, shown_work(row)) for row in after}
    gone = [row for row in before if (row.run, shown_work(row)) not in left]
    for row in gone[:ROWS_SHOWN]:
        some = "some of " if any(_is_rest_of(each, row) for each in after) else ""
        parts = f" ({shown_parts(row)})" if row.part_count else ""
        _output.note(f"dismissed {some}{shown_work(row)}{parts}")
    if len(gone) > ROWS_SHOWN:
        _output.note(f"dismissed {_advice.counted(len(gone) - ROWS_SHOWN, 'more row')}")


def _is_rest_of(rest: UndoneWork, row: UndoneWork) -> bool:
    """Whether `rest` is what a range has left of a row for several times."""
    if not (rest.from_time and row.from_time and row.to_time):
        return False
    is_same_work = (rest.run, rest.kind) == (row.run, row.kind)
    return is_same_work and row.from_time <= rest.from_time <= row.to_time


def _note_stuck(rows: Sequence[UndoneWork]) -> None:
    stuck = [work for work in rows if work.kind == "stuck" and not work.quiet]
    for work in stuck[:JOBS_SHOWN]:
        _output.note(
            f"a stuck run is still listed; to stop it and write it off: "
            f"{_advice.dismiss(work.job, work.run)}"
        )


def shown_work(row: UndoneWork) -> str:
    if row.kind in _COUNTED:
        return _advice.counted(row.count, _COUNTED[row.kind])
    if row.from_time is None:
        return row.run.rpartition("/")[2]
    first = shown_instant(row.from_time)
    return first if row.to_time == row.from_time else f"{first} to {shown_instant(row.to_time)}"


def shown_parts(row: UndoneWork) -> str:
    if not row.parts:
        return _advice.counted(row.part_count, "part") if row.part_count else ""
    shown = row.parts[:PARTS_SHOWN]
    more = row.part_count - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def undone_fields(job: Job) -> Iterator[tuple[str, str]]:
    if first := job.first_failed_run_time:
        runs = _failed_runs.counted(job.failed_run_count)
        retry = _failed_runs.retry_command(job.name, first, current=job.failed_runs_outdated)
        yield "still failed", f"{runs}: {retry}"
    if count := job.dropped_run_count:
        last = shown_instant(job.last_dropped_run_time)
        yield "dropped runs", f"{count} failed triggered run{'s' * (count != 1)}, the last {last}"


def shown_result(job: Job) -> str:
    result: str = job.last_run_state or "-"
    if job.failed_run_count > (job.last_run_state == "FAILED"):
        result += f", {job.failed_run_count} still failed"
    return result


def _times(job: Job) -> str:
    return f"{job.unrepaired_count} unrepaired time{'s' * (job.unrepaired_count != 1)}"
