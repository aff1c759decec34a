"""`tocsin job reconcile`: makes waiting runs agree with the last deploy."""

from collections.abc import Collection, Iterator

import click

from tocsin._advice import counted
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._json import as_json
from tocsin.cli._names import check_namespace, suggesting_namespace
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.errors import ApiError
from tocsin.types import ReconciledJob, Reconciliation
lazy from tocsin.client import Client


@click.command()
@click.argument("name", metavar="JOB|NAMESPACE/", shell_complete=_complete.jobs)
@click.option("--dry-run", is_flag=True, help="Show the plan; change nothing.")
@_plan.yes_option
@global_options
@pass_settings
def reconcile(settings: Settings, /, *, name: str, dry_run: bool, yes: bool) -> None:
    """Cancel the runs that only a bad deploy created.

    Run it when a rollback tells you to, before you resume. It cancels the runs that the current
    schedule or `after` would not have created, and the scheduled runs of removed jobs. Those times
    leave no undone work. It lists the times that the bad definition lacked, for a repair. It
    cancels no triggered run, no run that has begun, and no run of a job that may be a renamed one.
    At a terminal it asks before it cancels. It is safe to repeat.

    It also updates the waiting runs that have kept an earlier definition. If it cannot, it
    names the run and exits with 1. During a pause, it then pauses the job itself, so that
    none of its runs starts.

    It also names the runs that keep a list of parts. Check those if the deploy changed the code or
    data of a listing.

    \b
    Examples:
      tocsin job reconcile shop/ --dry-run
      tocsin job reconcile shop/
      tocsin job reconcile shop/remind
    """
    with settings.client() as client:
        parent = client._parent_of(name)
        with suggesting_namespace(client, parent):
            if _plan.on_terminal() and not (dry_run or yes):
                plan = client.reconcile_runs(parent, validate_only=True)
                _plan.review(_cancellations(plan), yes=False)
            found = client.reconcile_runs(parent, validate_only=dry_run)
        kept = (job.job for job in found.jobs if job.removed and job.held_count)
        retired = {job for job in kept if not dry_run and _is_retired(client, job)}
        if name.endswith("/") and not found.job_count:
            check_namespace(client, name[:-1])
    if settings.output == "name":
        for job in found.jobs:
            click.echo(job.job)
    else:
        _output.show_object(
            settings,
            lambda: {
                "dryRun": dry_run,
                "jobs": [as_json(job) for job in found.jobs],
                "jobCount": found.job_count,
                "keptLists": list(found.kept_lists),
                "keptListCount": found.kept_list_count,
            },
            name=name,
            text=lambda: _print(found, retired, dry_run=dry_run),
        )
    if not dry_run and any(job.held_count and not job.removed for job in found.jobs):
        click.get_current_context().exit(1)


def _cancellations(plan: Reconciliation) -> Iterator[str]:
    for job in plan.jobs:
        if job.unwanted_count or job.row_count or (job.removed and job.changed_count):
            yield f"{job.job}: {_summary(job, dry_run=True)}"
    if more := plan.job_count - len(plan.jobs):
        yield f"and {more:,} more jobs"


def _is_retired(client: Client, job: str) -> bool:
    """A job that a release before 0.10.0 removed is only paused, and its runs are not listed."""
    try:
        return client.get_job(job).retired
    except ApiError:
        return False


def _print(found: Reconciliation, retired: Collection[str], *, dry_run: bool) -> None:
    for job in found.jobs:
        click.echo(f"{job.job}: {_summary(job, dry_run=dry_run)}")
        for run, reason in (*job.unwanted.items(), *job.held.items()):
            click.echo(_output.safe(f"  {run}: {reason}"))
        if more := job.held_count - len(job.held):
            click.echo(f"  and {more:,} more")
        for advice in () if dry_run else _advice(job, is_retired=job.job in retired):
            click.echo(f"  {advice}")
    if more := found.job_count - len(found.jobs):
        click.echo(f"and {more:,} more jobs")
    if not found.job_count:
        click.echo("no unfinished run is left from an earlier deploy")
    for line in _kept_lists(found):
        click.echo(line)


def _kept_lists(found: Reconciliation) -> Iterator[str]:
    if not found.kept_lists:
        return
    yield "these runs keep their list of parts, and Tocsin cannot see a change in a listing's code:"
    yield from (f"  {run}" for run in found.kept_lists)
    if more := found.kept_list_count - len(found.kept_lists):
        yield f"  and {more:,} more"
    yield "  if the deploy changed that code or its data, check each: tocsin run list --parent RUN"
    yield "  if its list is wrong, cancel it; after you resume, repair it with --run RUN --relist"


def _summary(job: ReconciledJob, *, dry_run: bool) -> str:
    update, cancel, remove = "updated", "cancelled", "removed"
    if dry_run:
        update, cancel, remove = "would update", "would cancel", "would remove"
    parts = ["removed"] if job.removed else []
    cancelled_count = job.changed_count if job.removed else job.unwanted_count
    if updated_count := job.changed_count - cancelled_count:
        parts.append(f"{update} {_runs(updated_count)}")
    if cancelled_count:
        parts.append(f"{cancel} {_runs(cancelled_count)}")
    if job.row_count:
        rows = counted(job.row_count, "row")
        parts.append(f"{remove} times that its schedule lacks from {rows} of undone work")
    if job.displaced_count:
        times = counted(job.displaced_count, "time")
        parts.append(
            f"{'would list' if dry_run else 'listed'} {times} that a bad definition lacked"
        )
    if job.held_count and job.job_held and not dry_run:
        parts.append(f"paused the job, for {_runs(job.held_count)}")
    elif job.held_count:
        parts.append(f"cannot change {_runs(job.held_count)}")
    return "; ".join(parts)


def _advice(job: ReconciledJob, *, is_retired: bool) -> Iterator[str]:
    if job.removed:
        if job.held_count:
            drop = f"tocsin run cancel --job {job.job} --filter '*' --yes"
            if is_retired:
                drop = f"tocsin job dismiss {job.job}"
            yield f"a deploy that defines the job again releases them; to drop them instead: {drop}"
        return
    if job.displaced_count:
        yield f"to run those times, after you resume: tocsin job repair {job.job}"
    if job.held_count and job.job_held:
        wait = "let the running attempts end, or " if job.running_count else ""
        yield f"{wait}cancel those that you do not need: tocsin run cancel {' '.join(job.held)}"
        yield f"then check again: tocsin job reconcile {job.job}"
    if job.job_held:
        yield f"the job stays paused until you run: tocsin job resume {job.job}"
    for run in job.listed:
        yield (
            "after you resume the job and its namespace, list again: "
            f"tocsin job repair {job.job} --run {run} --relist"
        )


def _runs(count: int) -> str:
    return "1 run" if count == 1 else f"{count:,} runs"
