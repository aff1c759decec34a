"""`tocsin job repair`, and its `--from` form, which runs what a period of a pipeline lacks."""

import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import islice

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._attempts import FailedAttempts
from tocsin.cli._json import as_json
from tocsin.cli._names import check_namespace
from tocsin.cli._options import Settings, global_options, pass_settings, range_options
from tocsin.cli.job import _repair_undone
from tocsin.cli.job._repair_undone import EXIT_INCOMPLETE, STALLS_EVERY, WATCH_EVERY_S
from tocsin.cli.job.backfill import note_blocked, note_midnight, note_zone
from tocsin.types import JobRepair, Repair
lazy from tocsin.client import Client

JOBS_MAX = 100  # in one repair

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
    "dismissed_count": "dismissed",
}


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@click.option("--run", metavar="RUN", default="", help="Repair only this run.")
@click.option("--gap", is_flag=True, help="Also run the times at which the job was deleted.")
@click.option("--relist", is_flag=True, help="List each run's parts again; skip finished ones.")
@range_options("Repair a range of times instead of the list; a date means midnight UTC.")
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
    run: str,
    gap: bool,
    relist: bool,
    from_time: datetime | None,
    to_time: datetime | None,
    dry_run: bool,
    yes: bool,
    no_wait: bool,
) -> None:
    """Finish the undone work of a job, or of NAMESPACE/.

    It finishes what `tocsin job list --undone` shows, with the current definitions. It repeats no
    success and changes no idempotency key. A stuck attempt is stopped and retried. The jobs that
    follow then start. A run that has listed its parts keeps that list, unless you give --relist.
    With --run, it also restarts a run that hangs but does not count as stuck yet.

    With --from, it instead runs each time in the range that failed or was cancelled, skipped or
    missed, unless it was dismissed. That covers the job, the jobs below it, and the times that
    those need, for up to 100 jobs. Whatever needs a repaired time runs again, even if it had
    succeeded.

    The command reports until nothing more can run, and exits with 10 if work then remains. The
    repair continues in the cluster if you interrupt it, and is safe to repeat.

    \b
    Examples:
      tocsin job repair pay/bill
      tocsin job repair pay/ --dry-run
      tocsin job repair pay/bill --run pay/bill/20261129T010000Z
      tocsin job repair data/report --from 2026-11-01 --through 2026-11-07
    """
    if from_time is None:
        if to_time is not None:
            raise click.UsageError("give --from, the first time to repair")
        work = _repair_undone.Work(name, run=run, gap=gap, relist=relist)
        _repair_undone.repair(settings, work, dry_run=dry_run, yes=yes, no_wait=no_wait)
        return
    if run or gap:
        raise click.UsageError("--run and --gap act on the list of undone work; leave out --from")
    if relist:
        raise click.UsageError("--relist acts on the list of undone work; leave out --from")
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
        if steps:
            steps += (_dismissed(each) for each in found.jobs if each.dismissed_count)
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


def _dismissed(job: JobRepair) -> str:
    return f"{job.job}: {job.dismissed_count} dismissed, and left out"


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
