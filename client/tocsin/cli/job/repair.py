"""`tocsin job repair`: runs what a period of a pipeline lacks, and follows it to the end."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._attempts import FailedAttempts
from tocsin.cli._json import as_json
from tocsin.cli._names import check_namespace
from tocsin.cli._options import Settings, global_options, pass_settings, range_options
from tocsin.cli.job.backfill import note_blocked, note_midnight, note_zone
from tocsin.types import JobRepair, Repair

if TYPE_CHECKING:
    from tocsin.client import Client

JOBS_MAX = 100  # in one repair
WATCH_EVERY_S = 1.0
STALLS_EVERY = 5  # polls without progress between two looks at what blocks the jobs
EXIT_INCOMPLETE = 10  # as for an awaited run that failed

# The words for the counts of `JobRepair`.
_TO_RUN = {
    "failed_count": "failed",
    "cancelled_count": "cancelled",
    "skipped_count": "skipped or missed",
    "rerun_count": "out of date",
    "restarted_count": "waiting",
}
_PLANNED = _TO_RUN | {"following_count": "to start after its upstream job"}
_LEFT = {
    "unfinished_count": "unfinished",
    "unknown_count": "unknown",
    "paused_count": "paused",
    "gap_count": "not run while the job was deleted",
}


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@range_options("Start of the range; a date means midnight UTC.  [required]")
@click.option("--dry-run", is_flag=True, help="Only print the plan.")
@_plan.yes_option
@click.option("--no-wait", is_flag=True, help="Exit as soon as the repair has started.")
@global_options
@pass_settings
def repair(
    settings: Settings,
    /,
    *,
    name: str,
    from_time: datetime | None,
    to_time: datetime | None,
    dry_run: bool,
    yes: bool,
    no_wait: bool,
) -> None:
    """Run each time that failed or was cancelled, skipped or missed, and then what needs it.

    It covers the job, the jobs below it, and the times that those need. Runs use the current
    definitions, upstream first. Other successes, excluded times and unknown results are left alone.
    NAMESPACE/ selects all its scheduled jobs, up to 100.

    The command reports until nothing more can run, and exits with 10 unless every time has then
    succeeded. The repair continues in the cluster if you interrupt it, and is safe to repeat.
    Times at which a job was deleted only get a warning, with the backfill that runs them.

    \b
    Examples:
      tocsin job repair data/report --from 2026-11-01 --through 2026-11-07 --dry-run
      tocsin job repair data/report --from 2026-11-01
      tocsin job repair data/ --from yesterday
    """
    if from_time is None:
        raise click.UsageError("give --from, the first time to repair")
    if to_time and to_time < from_time:
        raise click.UsageError("--from is after the end of the range")
    with settings.client() as client:
        first, *others = _selected(client, name)
        found = client.repair(first, from_time, to_time, other_jobs=others, validate_only=True)
        note_midnight(to_time, found.to_time)
        note_zone(client, first, *others)
        steps = [
            _step(each) for each in found.jobs if _counts(each, _PLANNED) and not each.left_out
        ]
        _plan.review(steps, yes=yes or dry_run, warnings=found.notes)
        plan = found
        noted = found.notes if steps else ()
        if dry_run:
            words = _planned(found) if steps else _outcome(found, plan, 0, name)
            _show(settings, found, words, noted)
            return
        failures = FailedAttempts(datetime.now(UTC))
        if steps:
            found = client.repair(first, from_time, found.to_time, other_jobs=others)
        run_count = found.run_count
        if run_count and no_wait:
            _show(settings, found, f"started to run {_times(run_count)}", noted)
            return
        if not no_wait:
            try:
                found = _follow(client, found, plan, others, failures)
            except KeyboardInterrupt:
                cancel = f"tocsin job backfill {found.job} --cancel"
                _output.note(f"the repair continues in the cluster; to stop it, run: {cancel}")
                raise
    _show(settings, found, _outcome(found, plan, run_count, name), noted)
    if not found.complete and not (no_wait and found.in_progress):
        click.get_current_context().exit(EXIT_INCOMPLETE)


def _selected(client: Client, name: str) -> list[str]:
    """The named job, or the scheduled jobs of `NAMESPACE/`."""
    if name == "/" or not name.endswith("/"):
        return [name]
    check_namespace(client, name[:-1])
    jobs = client.list_jobs(name[:-1])
    scheduled = (job.name for job in jobs if job.schedules and not job.held_for_removal)
    names = list(islice(scheduled, JOBS_MAX + 1))
    if not 0 < len(names) <= JOBS_MAX:
        count = f"more than {JOBS_MAX}" if names else "no"
        raise click.UsageError(f"{name} has {count} scheduled jobs; name one job")
    return names


def _follow(
    client: Client, found: Repair, plan: Repair, others: Sequence[str], failures: FailedAttempts
) -> Repair:
    """Prints each change of the progress, and returns the survey once nothing more can run."""
    before, idle_count, causes = "", 0, dict[str, list[str]]()
    while found.in_progress:
        time.sleep(WATCH_EVERY_S)
        before_jobs = found.jobs
        found = client.repair(
            found.job, found.from_time, found.to_time, other_jobs=others, validate_only=True
        )
        failures.poll(
            client,
            (
                each.job
                for each in found.jobs
                if each.unfinished_count or each not in before_jobs or not found.in_progress
            ),
        )
        if (words := _progress(found, plan)) != before and found.in_progress:
            _output.note(words)
        before, idle_count = words, idle_count + 1 if words == before else 0
        if idle_count % STALLS_EVERY == 1:
            for name in (each.job for each in found.jobs if each.unfinished_count):
                causes[name] = note_blocked(client, name, causes.get(name, []))
    return found


def _step(job: JobRepair) -> str:
    return f"{job.job}: {_counts(job, _PLANNED)}"


def _planned(found: Repair) -> str:
    lines = [f"would run {_times(found.run_count)}"]
    for job in (each for each in found.jobs if each.unknown_count):
        lines += [f"{job.job}: {job.unknown_count} unknown", *_problems(job, "unknown")]
    return "\n".join(lines)


def _counts(job: JobRepair, kinds: dict[str, str]) -> str:
    found = ((getattr(job, field), words) for field, words in kinds.items())
    return ", ".join(f"{count} {words}" for count, words in found if count)


def _sum(found: Repair, *fields: str) -> int:
    return sum(getattr(job, field) for job in found.jobs for field in fields)


def _total(job: JobRepair) -> int:
    return sum(getattr(job, field) for field in ("succeeded_count", *_TO_RUN, *_LEFT))


def _added_count(found: Repair, plan: Repair) -> int:
    """The times that `after` jobs have gained since the plan. Each counts once it has a run."""
    planned = {job.job: _total(job) for job in plan.jobs if job.following_count}
    return sum(max(0, _total(job) - planned[job.job]) for job in found.jobs if job.job in planned)


def _progress(found: Repair, plan: Repair) -> str:
    total = sum(map(_total, found.jobs))
    words = f"{_sum(found, 'succeeded_count')} of {_times(total)} succeeded"
    if count := _sum(found, "failed_count", "cancelled_count"):
        words += f", {count} failed or cancelled"
    if count := _added_count(found, plan):
        words += f" (`after` jobs added {count} to the total)"
    return words


def _outcome(found: Repair, plan: Repair, run_count: int, name: str) -> str:
    subject = name if name.endswith("/") else found.job
    period = f"{shown_instant(found.from_time)} to {shown_instant(found.to_time)}"
    head = "nothing to run"
    if run_count:  # After a failure, some of the planned times may never have started.
        head = f"ran {_times(run_count)}" if found.complete else "incomplete"
    lines = [f"{subject}, {period}: {head}; {_progress(found, plan)}"]
    for job in found.jobs:
        if counts := _counts(job, _TO_RUN | _LEFT):
            lines += [f"{job.job}: {counts}", *_problems(job)]
    return "\n".join(lines)


def _problems(job: JobRepair, state: str = "") -> Iterator[str]:
    for each in job.problems:
        if state in ("", each.state):
            detail = ": ".join(filter(None, (each.run, each.reason)))
            yield f"  {shown_instant(each.time)} {each.state}  {detail}".rstrip()


def _show(settings: Settings, found: Repair, words: str, noted: tuple[str, ...]) -> None:
    for note in found.notes:
        if note not in noted:
            _output.note(f"warning: {note}")
    _output.show_object(
        settings, lambda: as_json(found), name=found.job, text=lambda: click.echo(words)
    )


def _times(count: int) -> str:
    return f"{count} time{'' if count == 1 else 's'}"
