"""`tocsin worker run`: imports an application's worker and runs it."""

import traceback
from pathlib import Path
from typing import Any

import click

from tocsin._loading import LoadError, check_reference, import_failure, load_worker
from tocsin.cli import _complete
from tocsin.cli._grants import grant
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, config_option, endpoint_option, pass_settings
from tocsin.cli._worker_options import (
    encodable,
    host_options,
    max_stuck_option,
    run_worker,
    secrets_dir_option,
    serving_options,
)
from tocsin.errors import TocsinError
lazy from tocsin._tracing import spans
lazy from tocsin._transport.channel import resolve
lazy from tocsin.cli import _reload
lazy from tocsin.worker import Worker
lazy from tocsin.worker._link._recycling import Lifetime


def _memory_limit(context: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None:
        try:
            Lifetime(None, value)
        except ValueError:
            raise click.BadParameter("expected a size of at least 1MiB, such as 512MiB") from None
    return value


@click.command(short_help="Run the Python handlers of an application.")
@click.argument("reference", metavar="MODULE:WORKER")
@click.option(
    "--queue",
    "queues",
    multiple=True,
    metavar="NAME",
    callback=encodable,
    shell_complete=_complete.queues,
    help="Take runs from this queue.  [repeatable]",
)
@click.option("--slots", type=Whole(1, 10_000), help="Maximum concurrent attempts.")
@click.option(
    "--id", "worker_id", metavar="ID", callback=encodable, help="Worker name, shown in listings."
)
@click.option(
    "--max-runs", type=Whole(1, 10**9), help="Drain and exit after taking this many attempts."
)
@click.option(
    "--max-memory",
    metavar="SIZE",
    callback=_memory_limit,
    help="Drain and exit when the process uses more memory than this, such as 512MiB.",
)
@max_stuck_option
@serving_options
@click.option(
    "--capture-printing/--no-capture-printing",
    default=None,
    help="Whether to copy what handlers print to their run logs.",
)
@host_options
@secrets_dir_option
@click.option(
    "--reload",
    is_flag=True,
    help="Restart when a Python file under the current directory changes. For development.",
)
@click.option("--for-dev", is_flag=True, hidden=True)  # `tocsin dev`: sync first
@config_option
@endpoint_option
@pass_settings
def run(settings: Settings, /, reference: str, reload: bool, for_dev: bool, **options: Any) -> None:
    """Import a Worker from the current directory or the Python path, and run it until Ctrl-C.

    Options replace the values that the code passed to Worker. The command does not change any job:
    use `tocsin job sync` for that. After the first Ctrl-C or SIGTERM, the worker takes no new runs
    and waits for running attempts. The second stops them. At one of the --max limits it exits with
    code 0, so run it under a process manager that always restarts it.

    \b
    Examples:
      tocsin worker run jobs:worker
      tocsin worker run jobs:worker --reload
      tocsin worker run shop.jobs:worker --queue mail --slots 4 --max-memory 512MiB
    """
    check_reference(reference)
    if reload and not _reload.enter_child():
        _reload.supervise(Path.cwd())
        return
    worker = _load(reference)
    given = options | {"endpoints": settings.target, "credentials": settings.credentials}
    for name, value in given.items():
        if value not in (None, (), {}):
            setattr(worker, name, value)
    _check(worker, reference)
    if for_dev:
        _sync_to_dev_node(worker, settings)
        click.echo(f"{reference} ready: queues {', '.join(worker.queues)}")
    spans.export_if_configured()
    run_worker(worker)


def _load(reference: str) -> Worker:
    try:
        return load_worker(reference)
    except LoadError as error:
        if error.__cause__ is not None:
            traceback.print_exception(error.__cause__)
        raise


def _check(worker: Worker, reference: str) -> None:
    """Reports as user errors what `Worker.run` would raise as programming errors."""
    try:
        worker._load()
    except TocsinError:
        raise
    except Exception as error:
        traceback.print_exception(error)
        raise import_failure("the Flask application", error) from error
    if not worker._handlers:
        raise LoadError(f"{reference} has no handlers: import the modules that declare them")
    resolve(worker.endpoints, worker.credentials)


def _sync_to_dev_node(worker: Worker, settings: Settings) -> None:
    """Grants the queues that the application needs, and syncs its jobs."""
    uses = [("default", queue) for queue in worker.queues]
    uses += [(name, each.document.job.queue) for name, each in worker._declarations.items()]
    with settings.client() as client:
        grant(client, uses)
        if worker.app is not None or worker._declarations:
            worker._is_for_dev = True
            click.echo(worker.sync(client))
