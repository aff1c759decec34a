"""`tocsin job dismiss`, and how other commands describe the failures that it dismisses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime

import click

from tocsin import _failed_runs
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json, instant_json
from tocsin.cli._options import Settings, global_options, pass_settings, range_options
from tocsin.types import Job

JOBS_SHOWN = 5


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@range_options("Start of the range; a date means midnight UTC.  [default: the first failed time]")
@global_options
@pass_settings
def dismiss(
    settings: Settings, /, *, name: str, from_time: datetime | None, to_time: datetime | None
) -> None:
    """Stop listing a job's failed times and triggered runs.

    The times stay failed, so they can still be repaired, and runs that need them still wait.
    Without --from, this also dismisses the triggered runs that had failed by the
    end of the range. Without a range, the count of dropped runs is reset too.
    Work in the range that was skipped or replaced no longer blocks the job.

    \b
    Examples:
      tocsin job dismiss data/report
      tocsin job dismiss data/report --through 2026-11-07
    """
    if from_time and to_time and to_time < from_time:
        raise click.UsageError("--from is after the end of the range")
    with settings.client() as client:
        job = client.dismiss_failures(name, from_time, to_time)
    text = f"{job.name} now has {_times(job)}"
    if job.dead_letter_count:
        text += f", and {_failed_runs.counted(job.failed_run_count)} still failed"
    _output.show_object(
        settings, lambda: as_json(job), name=job.name, text=lambda: click.echo(text)
    )


def undone_fields(job: Job) -> Iterator[tuple[str, str]]:
    if job.unrepaired_count:
        yield "to repair", f"{_times(job)}: {_repair_command(job)}"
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
    return f"{result}, {job.unrepaired_count} unrepaired" if _is_hidden(job) else result


def note_unrepaired(jobs: Sequence[Job]) -> None:
    for job in list(filter(_is_hidden, jobs))[:JOBS_SHOWN]:
        _output.note(f"to repair: {_repair_command(job)}")


def _is_hidden(job: Job) -> bool:
    """Whether a job has unrepaired times that its last result does not show."""
    return job.unrepaired_count > (job.last_run_state == "FAILED")


def _times(job: Job) -> str:
    return f"{job.unrepaired_count} unrepaired time{'s' * (job.unrepaired_count != 1)}"


def _repair_command(job: Job) -> str:
    first, last = map(
        instant_json, filter(None, (job.first_unrepaired_time, job.last_unrepaired_time))
    )
    return f"tocsin job repair {job.name} --from {first} --to {last}"
