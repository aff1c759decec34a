"""`tocsin dev`: one persistent local node with the built-in workers and the dashboard."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from tocsin._durable import make_folder, write_files
from tocsin._loading import is_reference
from tocsin._platform.files import lock
from tocsin._transport import credentials
from tocsin._transport.dev_folder import CREDENTIALS, FOLDER, is_own
from tocsin.cli import _output, _reload
from tocsin.cli._children import Child
from tocsin.cli._files import BadInput
from tocsin.cli._grants import QUEUES, grant
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, pass_settings, zone_option
from tocsin.cli._runs import output_of
from tocsin.cli._worker_options import destinations_dir_option, host_options, secrets_dir_option
from tocsin.cli.run import print_change
from tocsin.client import AsyncClient, Client
from tocsin.errors import TocsinError
from tocsin.types import Run, RunState
from tocsin_node.cli._dev_source import Source
from tocsin_node.cli._dev_workers import PYTHON, Workers
from tocsin_node.cli._login_link import login_link
from tocsin_node.config import Config
from tocsin_node.runtime import stopping
from tocsin_node.security import provision

CLUSTER_FILE = FOLDER / "cluster.yaml"
NODE = "n1"
HOST = "localhost"
LOOPBACK = ("127.0.0.0/8", "::1/128")
START_S = 60.0
STEP_S = 2.0  # for the calls that repeat, so that a dead node is noticed soon
POLL_S = 0.1
OUTPUT_LINES = 10
LIST_S = 2.0  # between two listings of the stored jobs
LIST_SHARE_MAX = 0.05  # of the time; with many jobs, they are listed less often


class _Source(click.Path):
    """An existing path, or else a reference to a worker, which stays a string."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and is_reference(value) and not os.path.lexists(value):
            return value
        return super().convert(value, param, ctx)


class _StoredJobs:
    """Grants the queues of jobs that other commands store, so that they do not show as blocked."""

    def __init__(self) -> None:
        self._due = 0.0

    def grant_if_due(self, client: Client) -> None:
        began = time.monotonic()
        if began < self._due:
            return
        uses = ((job.name, job.queue) for job in client.list_jobs())
        grant(client, [("default", "default"), *uses])
        self._due = began + max(LIST_S, (time.monotonic() - began) / LIST_SHARE_MAX)


@click.command()
@click.argument(
    "source",
    metavar="[CRONTAB | JOBS.yaml | MODULE:WORKER]",
    required=False,
    type=_Source(exists=True, path_type=Path),
)
@click.option(
    "--reload/--no-reload",
    default=None,
    help="Load the jobs again when a file changes. If you pass --reload, a file that is invalid "
    "at the start does not stop the command.  [default: reload]",
)
@click.option(
    "--port",
    type=Whole(1, 65_535),
    metavar="PORT",
    help="Port of the dashboard and the HTTP API, on 127.0.0.1. Later starts keep it.  "
    "[default: a free port]",
)
@secrets_dir_option
@destinations_dir_option
@click.option("--tz", metavar="ZONE", help="Time zone of a crontab.  [default: this machine's]")
@click.option(
    "--allow-network",
    "networks",
    multiple=True,
    metavar="CIDR",
    help="Allow requests to this network, besides loopback and public addresses.  [repeatable]",
)
@host_options
@click.option("-v", "--verbose", is_flag=True, help="Show all log messages.")
@zone_option
@pass_settings
def dev(
    settings: Settings,
    /,
    *,
    source: Path | str | None,
    reload: bool | None,
    port: int | None,
    secrets_dir: Path | None,
    destinations_dir: Path | None,
    tz: str | None,
    networks: Sequence[str],
    host: str | None,
    labels: Mapping[str, str],
    verbose: bool,
) -> None:
    """Run a local node with shell, HTTP and notification workers, and print runs until Ctrl-C.

    Given MODULE:WORKER, it syncs the jobs of that Python worker and runs it on this node, whatever
    cluster its code names. It also takes a crontab, a job file (.yaml, .yml or .json) or a
    directory of job files. The commands of a job file run in its folder.

    Each save loads the jobs again, which undoes edits that were made by hand. A job that you remove
    from a file is deleted with its runs, unless you have paused it. After an error, or what looks
    like a rename, the stored jobs keep running. Jobs can use any queue without a grant.

    Jobs, history and a generated credential are kept in ./.tocsin, which only you can read. To
    start over, delete it. Commands, Client() and Worker() in this directory find the node there.
    Elsewhere, set TOCSIN_CREDENTIALS to the path of .tocsin/admin.cred.

    \b
    Examples:
      tocsin dev
      tocsin dev mycrontab --port 8080
      tocsin dev jobs.yaml --secrets-dir secrets
      tocsin dev jobs:worker
    """
    reference = source if isinstance(source, str) else None
    files = Source(source, tz) if isinstance(source, Path) else None
    if reload and source is None:
        raise click.UsageError("--reload needs a file, a directory or MODULE:WORKER")
    if settings.target or settings.credentials:
        raise click.UsageError("tocsin dev runs its own node: omit -c, -e and --credentials")
    if tz and (files is None or files.has_jobs):
        raise click.UsageError("--tz applies only to a crontab")
    settings.config, settings.credentials = CLUSTER_FILE, str(CREDENTIALS)
    settings.timeout_s = START_S
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), _folder(port) as config, _stopping() as children:
        _warn_of_variables(config.node(NODE).api_address)
        is_new = not (config.node_data_dir(NODE) / "identity.json").exists()
        arguments = [f"--config={CLUSTER_FILE}", f"--node={NODE}", *(["--new-cluster"] * is_new)]
        children.append(Child("node", "node", *arguments, "--stop-with-stdin", verbose=verbose))
        while not children[0].ready.wait(POLL_S):
            _check(children)
        secrets = [f"--secrets-dir={secrets_dir.absolute()}"] if secrets_dir else []
        built_in = ["all", "--for-dev", "--allow-commands", f"--credentials={CREDENTIALS}"]
        built_in += [f"--allow-network={network}" for network in (*LOOPBACK, *networks)]
        built_in += [f"--destinations-dir={destinations_dir}"] if destinations_dir else []
        commands = {"built-in": [*built_in, *secrets]}
        if reference is not None:
            commands[PYTHON] = [*_application(reference, reload=reload is not False), *secrets]
        as_host = [f"--host={host or HOST}", *(f"--label={k}={v}" for k, v in labels.items())]
        workers = Workers(children, commands, host=as_host, verbose=verbose)
        watch = _reload.Watch(files.files if files and reload is not False else list)
        with settings.client() as client, replace(settings, timeout_s=STEP_S).client() as quick:
            stored = _StoredJobs()
            stored.grant_if_due(client)
            revision = client.cluster_status().applied_index
            if files is not None:
                with _surviving_errors() if reload else contextlib.nullcontext():
                    files.load(client)
            workers.serve(_granted(client))
            while reload is False and reference and not workers.current[PYTHON].ready.wait(POLL_S):
                _check(children)
            if address := config.node(NODE).web_address:
                link = login_link(address, CREDENTIALS, check=lambda: _check(children))
                click.echo(f"dashboard: {link}")
            click.echo(f"ready: data in {FOLDER}, queues {', '.join(workers.queues)}; Ctrl-C stops")
            if is_new and source is None:
                _output.note(
                    "next, in another shell: tocsin job create hello --every 5s --command date"
                )

            def step(uses: set[tuple[str, str]]) -> None:
                _check(children[:1])
                workers.check()
                if files is not None and (name := watch.changed()):
                    _output.note(f"{name} changed")
                    with _surviving_errors():
                        files.load(client)
                with contextlib.suppress(TocsinError):  # The next step tries again.
                    if uses:
                        grant(quick, uses)
                        uses.clear()
                    workers.serve(_granted(quick))
                    stored.grant_if_due(quick)

            stopping.run(_supervise(settings, step, revision))


@contextlib.contextmanager
def _folder(port: int | None) -> Iterator[Config]:
    """Locks the folder, sets it up if necessary, and yields the node's configuration."""
    make_folder(FOLDER, 0o700)
    if not is_own(FOLDER):
        raise BadInput(f"{FOLDER.absolute()} belongs to another user")
    FOLDER.chmod(0o700)
    with (FOLDER / "lock").open("a") as file:
        try:
            lock(file.fileno(), wait=False)
        except BlockingIOError:
            raise click.ClickException("tocsin dev is already running in this directory") from None
        write_files({FOLDER / ".gitignore": b"*\n"})
        try:
            config = provision.local_node(CLUSTER_FILE, NODE, web_port=port)
        except provision.ERRORS as error:
            raise BadInput(str(error)) from error
        yield config


@contextlib.contextmanager
def _stopping() -> Iterator[list[Child]]:
    """Stops the first child, the node, last, so that workers can still report their results."""
    children: list[Child] = []
    try:
        yield children
    finally:
        if children[1:]:
            with contextlib.suppress(OSError):
                _output.note("stopping after the running jobs; Ctrl-C again stops them too")
        for group in (children[1:], children[:1]):
            while group:
                with contextlib.suppress(KeyboardInterrupt):
                    for child in group:
                        child.terminate()
                    while group:
                        group[-1].wait()
                        group.pop()


def _check(children: Sequence[Child]) -> None:
    for child in children:
        if failure := child.failure():
            raise click.ClickException(failure)


def _application(reference: str, *, reload: bool) -> list[str]:
    """Syncs and runs a worker against this node, whatever cluster its code names."""
    options = ["--for-dev", f"--config={CLUSTER_FILE.absolute()}", *(["--reload"] * reload)]
    return ["run", reference, *options, f"--credentials={CREDENTIALS.absolute()}"]


def _granted(client: Client) -> list[str]:
    granted = {queue for each in client.get_access().namespaces for queue in each.queues}
    return sorted({*QUEUES, *granted})


@contextlib.contextmanager
def _surviving_errors() -> Iterator[None]:
    try:
        yield
    except (click.ClickException, TocsinError, OSError) as error:
        message = error.format_message() if isinstance(error, click.ClickException) else error
        for line in f"error: {message}".splitlines():
            _output.note(line)
        _output.note("the stored jobs keep running; waiting for a file to change")


async def _supervise(
    settings: Settings, step: Callable[[set[tuple[str, str]]], None], revision: int
) -> None:
    """Prints runs, and calls `step` with the jobs and queues of those that wait."""
    waiting: set[tuple[str, str]] = set()
    uses: set[tuple[str, str]] = set()  # Only `step` changes it while its thread runs.
    watch = asyncio.create_task(_print_runs(settings, revision, waiting))
    # A second Ctrl-C can be raised in this task. Read its exception, or asyncio would log it.
    watch.add_done_callback(lambda task: task.cancelled() or task.exception())
    while not watch.done():
        uses |= waiting
        waiting.clear()
        await asyncio.to_thread(step, uses)
        await asyncio.wait([watch], timeout=_reload.POLL_S)
    await watch


def _warn_of_variables(address: str) -> None:
    """Warns of environment variables that would send other commands to another cluster."""
    is_own = {
        "TOCSIN_ENDPOINTS": os.environ.get("TOCSIN_ENDPOINTS") == address,
        "TOCSIN_WEB_URLS": False,
        credentials.VARIABLE: os.path.realpath(os.environ.get(credentials.VARIABLE, ""))
        == os.path.realpath(CREDENTIALS),
    }
    for name in filter(os.environ.get, is_own):
        if not is_own[name]:
            _output.note(f"warning: other commands will use ${name}; unset it to reach this node")


async def _print_runs(settings: Settings, revision: int, waiting: set[tuple[str, str]]) -> None:
    async with AsyncClient(CLUSTER_FILE, credentials=CREDENTIALS, timeout=START_S) as client:
        async for changes in client.watch_runs(filter="child=any", from_revision=revision):
            for run in changes.runs:
                if run.state is RunState.PENDING:
                    waiting.add((run.job, run.queue))
                else:
                    print_change(settings, run)
                if run.state not in (RunState.PENDING, RunState.LEASED):
                    for line in _output.lines_of(_last_output(run))[-OUTPUT_LINES:]:
                        click.echo(f"    {line}")


def _last_output(run: Run) -> str:
    error = run.attempts[-1].error if run.attempts else None
    return error.message if error else output_of(run)[0] or ""
