"""`tocsin job sync`: stores the jobs that an application declares in code."""

import contextlib
import json
import sys
from dataclasses import replace

import click

from tocsin._deploy.outlook import NEXT_RUNS_MAX
from tocsin._loading import load_worker
from tocsin._losses import losses_json
from tocsin._specs.job_words import dumped
from tocsin.cli import _output
from tocsin.cli._json import instant_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli.job import _outlook, _past, _prune
from tocsin.errors import SyncError
lazy from tocsin.client import Client
lazy from tocsin.worker import Worker


@click.command()
@click.argument("reference", metavar="MODULE:WORKER")
@click.option("--dry-run", is_flag=True, help="Validate and show the difference; change nothing.")
@click.option("--no-prune", is_flag=True, help="Keep the jobs that are no longer declared.")
@_prune.allow_empty_option
@click.option(
    "--force",
    is_flag=True,
    help="Accept what looks like a rename, and code that cannot take the input of waiting runs.",
)
@_outlook.fail_on_warning_option
@click.option("-y", "--yes", is_flag=True, help="Do not ask about a job whose time is long past.")
@global_options
@pass_settings
def sync(
    settings: Settings,
    /,
    *,
    reference: str,
    dry_run: bool,
    no_prune: bool,
    allow_empty: bool,
    force: bool,
    fail_on_warning: bool,
    yes: bool,
) -> None:
    """Import a worker, and make its application's jobs match its @worker.job functions.

    All jobs are validated first: if one is refused or the import fails, nothing is changed. Jobs
    that the application no longer declares are deleted. One that has unfinished or undone work is
    retired until that is done. One that a person paused is kept. Archived runs are kept until they
    expire. Other jobs and existing pauses are not affected.

    If the Worker is given endpoints or credentials, they apply unless an option replaces them.

    \b
    Examples:
      tocsin job sync shop.jobs:worker --dry-run
      tocsin job sync shop.jobs:worker
    """
    with contextlib.redirect_stdout(sys.stderr):  # keeps the application's prints out of the output
        worker = load_worker(reference)
    with _client(settings, worker) as client, contextlib.redirect_stdout(sys.stderr):
        try:
            if not (dry_run or yes):
                _confirm_past(client, worker)
            report = worker.sync(
                client,
                prune=not no_prune,
                dry_run=dry_run,
                allow_empty=allow_empty,
                force=force,
                fail_on_warning=fail_on_warning,
            )
        except SyncError as error:
            for refusal in error.refusals:
                _output.note(f"error: {refusal}")
            _output.note(error.outcome)
            click.get_current_context().exit(1)
    if settings.output in ("json", "yaml"):
        document = {
            "app": report.app,
            "dryRun": report.dry_run,
            **{
                key: list(getattr(report, key))
                for key in ("created", "updated", "unchanged", "resumed", "deleted", "kept")
            },
            "paused": dict(report.paused),
            "losses": {name: losses_json(report.losses[name]) for name in report.deleted},
            "atStake": {name: losses_json(report.losses[name]) for name in report.paused},
            "diff": list(report.diff),
            "renames": list(report.renames),
            "warnings": list(report.warnings),
            "notes": list(report.notes),
            "nextRuns": {name: instant_json(time) for name, time in report.next_runs.items()},
        }
        if settings.output == "json":
            click.echo(json.dumps(document, indent=2))
        else:
            _output.echo_yaml(dumped(document))
    elif settings.output == "name":
        changed = (*report.created, *report.updated, *report.resumed, *report.deleted)
        for name in dict.fromkeys((*changed, *report.paused)):
            click.echo(name)
        for warning in report.warnings:
            _output.note(f"warning: {warning}")
    else:
        _outlook.note_next_runs(report.next_runs)
        for line in str(report).split("\n"):
            click.echo(_output.safe(line))


def _confirm_past(client: Client, worker: Worker) -> None:
    jobs = [each.document.job for each in worker._declarations.values()]
    if not _past.to_confirm(jobs):
        return
    plan = worker.sync(client, prune=False, dry_run=True)
    # A finished job that returns has no next run. Beyond the limit, that is not known.
    is_known = len(plan.next_runs) < NEXT_RUNS_MAX
    created = [name for name in plan.created if name in plan.next_runs or not is_known]
    # The credential decides the namespace of a bare name.
    names = {*created, *(name.partition("/")[2] for name in created)}
    _past.confirm(_past.to_confirm(job for job in jobs if job.name in names))


def _client(settings: Settings, worker: Worker) -> Client:
    """The client for the cluster that the options name, or else for the worker's."""
    if settings.target is None and worker.endpoints is not None:
        own = worker.endpoints
        listed = ",".join(own) if isinstance(own, list | tuple) else str(own)
        settings = replace(settings, endpoints=listed)
    if settings.credentials is None and worker.credentials is not None:
        settings = replace(settings, credentials=str(worker.credentials))
    return settings.client()
