"""`tocsin job backfill`: starts, shows and cancels backfills."""

import time
from datetime import datetime, timedelta

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _plan, _problems
from tocsin.cli._attempts import FailedAttempts
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._periods import note_midnight, range_options
from tocsin.errors import ApiError
from tocsin.schedule import Every
from tocsin.types import Backfill
lazy from tocsin.client import Client

WATCH_EVERY_S = 1.0
ASK_ABOVE = 100  # occurrences


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@range_options("Start of the range; a date means the start of the job's day.", has_plan=True)
@click.option(
    "--max-concurrent",
    type=Whole(1, 100),
    default=10,
    show_default=True,
    help="Maximum unfinished backfill runs at a time.",
)
@click.option(
    "--again",
    is_flag=True,
    help="Include occurrences that already ran or that predate the job. An --every schedule has "
    "none before its start.",
)
@click.option(
    "--downstream",
    is_flag=True,
    help="Also backfill the occurrences of other jobs that need these, in order.",
)
@click.option("--dry-run", is_flag=True, help="Only count the occurrences.")
@click.option(
    "--yes", is_flag=True, help=f"Do not ask for confirmation above {ASK_ABOVE} occurrences."
)
@click.option("--wait", is_flag=True, help="Wait for all backfill runs to finish.")
@click.option("--status", is_flag=True, help="Show the progress of the latest backfill.")
@click.option("--cancel", is_flag=True, help="Stop backfilling, and cancel the runs that wait.")
@click.option(
    "--request-id", help="Unique id that makes this request safe to repeat.  [default: generated]"
)
@global_options
@pass_settings
def backfill(
    settings: Settings,
    /,
    *,
    name: str,
    from_time: datetime | None,
    to_time: datetime | None,
    max_concurrent: int,
    again: bool,
    downstream: bool,
    dry_run: bool,
    yes: bool,
    wait: bool,
    status: bool,
    cancel: bool,
    request_id: str | None,
) -> None:
    """Run a job's missed or skipped occurrences in a time range, under their original run names.

    Occurrences that ran, were covered by another run, or are excluded by a calendar are left out,
    so repeating a backfill is safe. The backfill continues in the cluster after this command exits.
    With --again, every occurrence in the range runs, under a name that includes the request id.
    To run failed occurrences too, use `tocsin job repair`.

    \b
    Examples:
      tocsin job backfill billing/report --from 2026-11-01 --through 2026-11-07 --dry-run
      tocsin job backfill billing/report --from 2026-11-01 --max-concurrent 2 --wait
      tocsin job backfill billing/report --status
      tocsin job backfill billing/report --cancel
    """
    if sum((status, cancel, from_time is not None)) != 1:
        raise click.UsageError("give one of --from, --status and --cancel")
    with settings.client() as client:
        found: Backfill | None
        if status:
            found = client.get_backfill(name)
        elif cancel:
            found = client.cancel_backfill(name, request_id=request_id)
        else:
            assert from_time is not None
            counted = client.backfill(
                name,
                from_time,
                to_time,
                max_concurrent_runs=max_concurrent,
                again=again,
                downstream=downstream,
                validate_only=True,
                request_id=request_id,
            )
            if counted.repeated:
                _output.note(f"warning: this repeats request {request_id}, so no run was created")
                if counted.total_count:
                    _follow(settings, client, name, counted, wait=wait and not dry_run)
                else:
                    _show(settings, counted, "that backfill has ended, and is no longer recorded")
                return
            _note_end(counted, to_time)
            if not again:
                _note_unsuccessful(client, counted)
            if downstream and counted.total_count:
                _note_downstream(counted)
            if not counted.total_count:
                _show(settings, counted, _why_nothing(client, counted, from_time, again=again))
                return
            _note_left_out(counted)
            if dry_run:
                _show(settings, counted, f"would run {_times(counted.total_count)}")
                return
            is_wide = bool(counted.downstream) and _plan.on_terminal()
            if (counted.total_count > ASK_ABOVE or is_wide) and not yes:
                others = " and its downstream jobs" if counted.downstream else ""
                _output.confirm(f"run {_times(counted.total_count)} of {counted.job}{others}?")
            found = client.backfill(
                name,
                from_time,
                to_time,
                max_concurrent_runs=max_concurrent,
                again=again,
                downstream=downstream,
                request_id=request_id,
            )
        _follow(settings, client, name, found, wait=wait)


def _follow(
    settings: Settings, client: Client, name: str, found: Backfill | None, *, wait: bool
) -> None:
    """Prints a backfill, with `wait` after its runs have ended."""
    causes: list[str] = []
    failures = FailedAttempts(found.begin_time if found else None)
    downstream = [each.job for each in found.downstream] if found else []
    while found is not None and (found.end_time is None or found.unfinished_count):
        causes = note_blocked(client, name, causes)
        if not wait:
            break
        _output.note(_words(found))
        time.sleep(WATCH_EVERY_S)
        found = client.get_backfill(name)
        failures.poll(client, [name, *downstream])
    if found is None:
        _output.note(f"no backfill found for {name}")
        return
    _show(settings, found, _words(found))


def note_blocked(client: Client, name: str, noted: list[str]) -> list[str]:
    """Returns what blocks the job, and prints the causes that are not yet `noted`."""
    try:
        causes = [problem.message for problem in _problems.blocking(client.get_job(name))]
    except ApiError:  # The backfill's own status decides the result.
        return noted
    for cause in causes:
        if cause not in noted:
            _output.note(f"blocked: {cause}")
    return causes


def _note_left_out(counted: Backfill) -> None:
    for note in counted.notes:
        _output.note(f"warning: {note}")


def _why_nothing(client: Client, counted: Backfill, from_time: datetime, *, again: bool) -> str:
    first, last = counted.from_time, counted.to_time
    if counted.notes and first and last and first > last:  # the whole range is left out
        return f"nothing to run: {'; '.join(counted.notes)}"
    _note_left_out(counted)
    where = " in the rest of the range" if counted.notes else ""
    if not again:
        return f"nothing to run: no missed occurrences{where}; --again runs the whole range"
    job = client.get_job(counted.job)
    words = f"nothing to run: the schedule has no occurrences{where or ' in this range'}"
    counts_from_creation = any(isinstance(s, Every) and not s.start_time for s in job.schedules)
    if counts_from_creation and job.create_time and from_time < job.create_time:
        words += (
            f"; its interval counts from the job's creation at {shown_instant(job.create_time)}, "
            "so give it an earlier --start or use --cron"
        )
    return words


def _note_end(counted: Backfill, to_time: datetime | None) -> None:
    """Prints where the backfill ends, because --to with a date leaves out most of that day."""
    if counted.last_time:
        _output.note(f"the last occurrence included is {shown_instant(counted.last_time)}")
    note_midnight(to_time, counted.to_time)


def _note_unsuccessful(client: Client, counted: Backfill) -> None:
    """Warns of the times that a backfill leaves alone although they did not succeed."""
    if counted.from_time is None:
        return
    try:
        after = counted.from_time - timedelta(milliseconds=1)
        audits = client.audit_jobs(counted.job, after, counted.to_time)
    except ApiError:  # The backfill does not depend on it.
        return
    if count := sum(each.failed_count + each.cancelled_count for each in audits):
        _output.note(
            f"warning: this leaves out {_times(count)} that failed or were cancelled; "
            "tocsin job repair runs those too, unless they were dismissed"
        )


def _note_downstream(counted: Backfill) -> None:
    own = counted.total_count - sum(each.count for each in counted.downstream)
    _output.note(f"plan: {counted.job}: {_times(own)}")
    for each in counted.downstream:
        period = f"{shown_instant(each.from_time)} to {shown_instant(each.to_time)}"
        _output.note(f"plan: {each.job}: {_times(each.count)}, {period}")
    for name in counted.left_out:
        _output.note(f"warning: {name} is left out, because you are not its operator")
    if not counted.downstream and not counted.left_out:
        _output.note("no other job runs again for these occurrences")


def _show(settings: Settings, found: Backfill, words: str) -> None:
    _output.show_object(
        settings, lambda: as_json(found), name=found.job, text=lambda: click.echo(words)
    )


def _words(found: Backfill) -> str:
    have = "has a run" if found.total_count == 1 else "have runs"
    done = f"{found.done_count} of {_times(found.total_count)} {have}"
    if found.cancelled:
        done += ", cancelled"
    elif found.end_time is None:
        done += ", in progress"
    if found.unfinished_count:
        done += f"; {found.unfinished_count} unfinished"
    if found.failed_count:
        done += f"; {found.failed_count} failed or cancelled"
    first = shown_instant(found.from_time) if found.from_time else "-"
    last = shown_instant(found.to_time) if found.to_time else "-"
    return f"{found.job}, {first} to {last}: {done}"


def _times(count: int) -> str:
    return f"{count} occurrence{('' if count == 1 else 's')}"
