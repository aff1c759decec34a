"""`tocsin job delete`, by name or by filter."""

import contextlib
from collections.abc import Sequence

import click

from tocsin._deploy.owners import delete_warnings, owes_work
from tocsin._losses import Losses, suffix, total
from tocsin._specs import losses
from tocsin._transport import partial
from tocsin.cli import _complete, _output, _plan
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
)
from tocsin.cli._progress import Progress
from tocsin.cli.job.control import needed_by
from tocsin.client import Client
from tocsin.errors import Conflict, FailedPrecondition, NotAllowed, NotFound
from tocsin.types import Job

DEPENDANTS_SHOWN = 5
PLAN_SHOWN = 50  # a dry run shows every job


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]", shell_complete=_complete.jobs)
@click.option(
    "--filter",
    "filter_",
    metavar="TERMS",
    help="Delete the jobs that match, as in `tocsin job list`; '*' matches all.",
)
@click.option("--dry-run", is_flag=True, help="Show the plan; change nothing.")
@click.option(
    "--cancel-running",
    is_flag=True,
    help="Cancel active runs, including future timers. Without this, a job that has any stays.",
)
@_plan.keep_history_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@global_options
@pass_settings
def delete(
    settings: Settings,
    /,
    *,
    names: Sequence[str],
    filter_: str | None,
    dry_run: bool,
    cancel_running: bool,
    keep_history: bool | None,
    yes: bool,
) -> None:
    """Delete jobs in the order given, stopping at the first error.

    Prints how many future timers, waiting runs and failed runs go with each job. Its archived runs
    are kept until they expire. --erase erases them, also for a job that is already deleted.

    Asks for confirmation if unfinished or undone work would be lost, or if a remaining job depends
    on a deleted one through --after or --needs. Without a terminal, that needs --yes.

    With --filter, shows the plan and asks first. Jobs with active runs are kept, unless you pass
    --cancel-running. If a job changes after the plan, it is kept too, and the exit code is 1.

    \b
    Examples:
      tocsin job delete hello
      tocsin job delete hello --erase
      tocsin job delete billing/report --cancel-running --dry-run
      tocsin job delete billing/report --cancel-running --yes
      tocsin job delete --filter 'namespace=billing finished=true' --dry-run
    """
    if bool(names) == (filter_ is not None):
        raise click.UsageError("give either job names or --filter")
    if filter_ is not None and set(filter_.split()) <= {"AND"}:
        raise click.UsageError("--filter is empty; '*' selects all jobs")
    with settings.client() as client:
        if filter_ is not None:
            _delete_matching(
                settings,
                client,
                filter_,
                cancel=cancel_running,
                keep_history=keep_history,
                dry_run=dry_run,
                yes=yes,
            )
            return
        gone, lost = set(map(client._parent_of, names)), {}
        for name in names:
            lost[name] = _delete_named(
                client,
                name,
                gone,
                cancel=cancel_running,
                keep_history=keep_history,
                dry_run=dry_run,
                yes=yes,
            )
    _plan.show_deleted(settings, lost, dry_run=dry_run)


def _delete_named(
    client: Client,
    name: str,
    gone: set[str],
    *,
    cancel: bool,
    keep_history: bool | None,
    dry_run: bool,
    yes: bool,
) -> Losses:
    keep = keep_history is not False
    try:
        job: Job | None = client.get_job(name)
    except NotAllowed, NotFound:  # It may still have archived runs. Deleting it reports errors.
        job = None

    def count() -> Losses:
        return total(losses.of_jobs(client, [job or name], keep=keep).values())

    lost = count()
    if keep_history and job:
        _plan.require_kept_history(client, {job.name: lost})
    if job and job.active_run_count and not cancel:
        _output.note(f"note: --cancel-running would delete {name}{suffix(lost)}")
        message = f"job {job.name} has {job.active_run_count} unfinished runs"
        raise FailedPrecondition(message, reason="JOB_HAS_ACTIVE_RUNS")
    if job and _ask(client, name, job, gone, lost, yes=yes or dry_run):
        lost = count()  # The answer may have taken a while.
    if not dry_run:
        client.delete_job(name, cancel_active_runs=cancel, keep_archived_runs=keep)
    elif job is None and not lost.archived_run_count:
        client.get_job(name)  # raises its error
    _output.note(f"{'would delete' if dry_run else 'deleted'} {name}{suffix(lost)}")
    for warning in delete_warnings(job) if job else ():
        _output.note(f"warning: {warning}")
    return lost


def _ask(client: Client, name: str, job: Job, gone: set[str], lost: Losses, *, yes: bool) -> bool:
    """Asks once if work would be lost or other jobs depend on this one. Returns whether it did."""
    problems = []
    if left := [each for each in client.dependants_of(name) if each not in gone]:
        problems = _dependant_problems(client, name, left, yes=yes)
    loses_work = owes_work(job, lost)
    if yes or not (left or loses_work):
        return False
    if loses_work:
        problems.append("its unfinished and undone work would be lost")
    question = "; ".join([*problems, f"delete {name} anyway{suffix(lost)}?"])
    _output.confirm(question, refusal=f"{question} pass --yes to confirm")
    return True


def _delete_matching(
    settings: Settings,
    client: Client,
    wanted: str,
    *,
    cancel: bool,
    keep_history: bool | None,
    dry_run: bool,
    yes: bool,
) -> None:
    keep = keep_history is not False
    with partial.collecting(None):  # The plan needs every shard.
        found = list(client.list_jobs(filter=wanted))
    planned = [job for job in found if cancel or not job.active_run_count]
    kept = [job.name for job in found if job.active_run_count and not cancel]
    lost = losses.of_jobs(client, planned, keep=keep)
    if keep_history:
        _plan.require_kept_history(client, lost)
    lines = [
        *(_plan_line(job, lost[job.name]) for job in planned),
        *(f"= {name}: kept, as it has active runs" for name in kept),
    ]
    if not dry_run and len(lines) > PLAN_SHOWN:
        lines[PLAN_SHOWN:] = [f"and {len(lines) - PLAN_SHOWN} more; --dry-run shows all"]
    for line in lines:
        _output.note(line)
    _warn_of_effects(client, planned)
    if planned and not (dry_run or yes):
        _output.confirm(f"delete {_jobs(len(planned))}{suffix(total(lost.values()))}?")
        lost = losses.of_jobs(client, planned, keep=keep)  # The answer may have taken a while.
    refused = {} if dry_run else _delete_all(client, planned, cancel=cancel, keep=keep)
    deleted = [job.name for job in planned if job.name not in refused]
    lost = {name: lost[name] for name in deleted}
    summary = f"{'would delete' if dry_run else 'deleted'} {_jobs(len(deleted))}"
    summary += suffix(total(lost.values()))
    if settings.output == "name":
        for name in deleted:
            click.echo(name)
    else:
        _output.show_object(
            settings,
            lambda: _plan.deleted_json(lost, dry_run=dry_run) | {"kept": kept, "refused": refused},
            name="",
            text=lambda: click.echo(summary + (f", {len(kept)} kept" if kept else "")),
        )
    if refused:
        click.get_current_context().exit(1)


def _plan_line(job: Job, lost: Losses) -> str:
    active = f"; active runs: {job.active_run_count}" if job.active_run_count else ""
    return f"- {job.name}{suffix(lost)}{active}"


def _warn_of_effects(client: Client, planned: Sequence[Job]) -> None:
    gone, progress = {job.name for job in planned}, Progress("checked", len(planned))
    for job in planned:
        with contextlib.suppress(NotFound):
            if left := [each for each in client.dependants_of(job.name) if each not in gone]:
                _dependant_problems(client, job.name, left, yes=True)
        for warning in delete_warnings(job):
            _output.note(f"warning: {warning}")
        progress.advance()


def _delete_all(
    client: Client, planned: Sequence[Job], *, cancel: bool, keep: bool
) -> dict[str, str]:
    """Returns the reason for each job that was not deleted."""
    refused, progress = {}, Progress("deleted", len(planned))
    for job in planned:
        try:
            with contextlib.suppress(NotFound):  # Someone else deleted it.
                client.delete_job(
                    job.name, cancel_active_runs=cancel, etag=job.etag, keep_archived_runs=keep
                )
            progress.advance()
        except (Conflict, FailedPrecondition, NotAllowed) as error:
            refused[job.name] = str(error)
            _output.note(f"error: {job.name} was not deleted: {error}")
    return refused


def _jobs(count: int) -> str:
    return "1 job" if count == 1 else f"{count} jobs"


def _dependant_problems(
    client: Client, name: str, dependants: Sequence[str], *, yes: bool
) -> list[str]:
    """Warns about the jobs that depend on one. Returns what a question should say instead."""
    shown = dependants[:DEPENDANTS_SHOWN]
    full = client._parent_of(name)
    needing = [each for each in shown if full in needed_by(client, each)]
    following = [each for each in shown if each not in needing]
    more = f" and {len(dependants) - len(shown)} more" if len(dependants) > len(shown) else ""
    names = ", ".join(following) + more
    if needing:
        waiting = ", ".join(needing) + ("" if following else more)
        _output.note(
            f"warning: each run of {waiting} will wait for {name} and then fail; remove that need"
        )
    if following and yes:
        _output.note(f"warning: {name} will no longer trigger {names}")
    return [f"{names} would no longer be triggered"] if following else []
