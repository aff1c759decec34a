"""`tocsin dev`: one persistent local node with the built-in workers and the dashboard."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import signal
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from tocsin._loading import is_reference
from tocsin._platform.files import lock
from tocsin._specs.job_documents import FILE_BYTES_MAX, read_what_is_good
from tocsin._transport import credentials
from tocsin._transport.dev_folder import CREDENTIALS, FOLDER, is_own
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli import _output
from tocsin.cli._children import Child
from tocsin.cli._files import BadInput, list_files, read_text
from tocsin.cli._options import Settings, pass_settings, zone_option
from tocsin.cli._runs import output_of
from tocsin.cli.crontab import import_
from tocsin.cli.job.files import apply
from tocsin.cli.run import print_change
from tocsin.client import AsyncClient
from tocsin.errors import InvalidArgument
from tocsin.types import Run, RunState
from tocsin_node.config import Config
from tocsin_node.security import provision

CLUSTER_FILE = FOLDER / "cluster.yaml"
NODE = "n1"
QUEUES = ("default", "notifications")
LOOPBACK = ("127.0.0.0/8", "::1/128")
JOB_SUFFIXES = (".yaml", ".yml", ".json")
START_S = 60.0
POLL_S = 0.1
OUTPUT_LINES = 10


class _Source(click.Path):
    """An existing path, or else a reference to a worker, which stays a string."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and is_reference(value) and not os.path.lexists(value):
            return value
        return super().convert(value, param, ctx)


@click.command()
@click.argument(
    "source",
    metavar="[CRONTAB | JOBS.yaml | MODULE:WORKER]",
    required=False,
    type=_Source(exists=True, path_type=Path),
)
@click.option(
    "--reload", is_flag=True, help="Sync and restart MODULE:WORKER when a Python file changes."
)
@click.option("--tz", metavar="ZONE", help="Time zone of a crontab.  [default: this machine's]")
@click.option(
    "--allow-network",
    "networks",
    multiple=True,
    metavar="CIDR",
    help="Allow requests to this network, besides loopback and public addresses.  [repeatable]",
)
@click.option("-v", "--verbose", is_flag=True, help="Show all log messages.")
@zone_option
@pass_settings
def dev(
    settings: Settings,
    /,
    *,
    source: Path | str | None,
    reload: bool,
    tz: str | None,
    networks: Sequence[str],
    verbose: bool,
) -> None:
    """Run a local node with shell, HTTP and notification workers, and print runs until Ctrl-C.

    Loads a crontab, a job file or a directory of job files first. Given MODULE:WORKER, it syncs the
    jobs of that Python worker and runs it too. Jobs, history and a generated credential are kept
    in ./.tocsin. Other commands in this directory find the node there.

    \b
    Examples:
      tocsin dev
      tocsin dev mycrontab
      tocsin dev jobs.yaml
      tocsin dev jobs:worker --reload
    """
    reference, source = (source, None) if isinstance(source, str) else (None, source)
    if reload and reference is None:
        raise click.UsageError("--reload applies only to MODULE:WORKER")
    if settings.target or settings.credentials:
        raise click.UsageError("tocsin dev runs its own node: omit -c, -e and --credentials")
    if tz and (source is None or _holds_jobs(source)):
        raise click.UsageError("--tz applies only to a crontab")
    for variable in filter(
        os.environ.get, ("TOCSIN_ENDPOINTS", "TOCSIN_WEB_URLS", credentials.VARIABLE)
    ):
        _output.note(f"warning: other commands will use ${variable}; unset it to reach this node")
    settings.config, settings.credentials = CLUSTER_FILE, str(CREDENTIALS)
    settings.timeout_s = START_S
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), _folder() as config, _stopping() as children:
        is_new = not (config.node_data_dir(NODE) / "identity.json").exists()
        arguments = [f"--config={CLUSTER_FILE}", f"--node={NODE}", *(["--new-cluster"] * is_new)]
        children.append(Child("node", "node", *arguments, verbose=verbose))
        while not children[0].ready.wait(POLL_S):
            _check(children)
        queues = _grant_queues(settings, source)
        if source is not None:
            _load(source, tz)
        with settings.client() as client:
            revision = client.cluster_status().applied_index
        common = [f"--credentials={CREDENTIALS}", *(f"--queue={queue}" for queue in queues)]
        allowed = [f"--allow-network={network}" for network in (*LOOPBACK, *networks)]
        workers = {"shell": [], "http": allowed, "notify": [*allowed, "--allow-commands"]}
        for kind, own in workers.items():
            children.append(Child(f"{kind} worker", "worker", kind, *common, *own, verbose=verbose))
        if reference is not None:
            children.append(_application(reference, reload=reload))
            while not reload and not children[-1].ready.wait(POLL_S):
                _check(children)
        if address := config.node(NODE).web_address:
            click.echo(f"dashboard: {_login_link(address, children)}")
        click.echo(f"ready: data in {FOLDER}, queues {', '.join(queues)}; Ctrl-C stops")
        if is_new and source is None and reference is None:
            _output.note(
                "next, in another shell: tocsin job create hello --every 5s --command date"
            )
        asyncio.run(_supervise(settings, children, revision))


@contextlib.contextmanager
def _folder() -> Iterator[Config]:
    """Locks the folder, sets it up if necessary, and yields the node's configuration."""
    FOLDER.mkdir(mode=0o700, exist_ok=True)
    if not is_own(FOLDER):
        raise BadInput(f"{FOLDER.absolute()} belongs to another user")
    FOLDER.chmod(0o700)
    with (FOLDER / "lock").open("a") as file:
        try:
            lock(file.fileno(), wait=False)
        except BlockingIOError:
            raise click.ClickException("tocsin dev is already running in this directory") from None
        (FOLDER / ".gitignore").write_text("*\n")
        try:
            config = provision.local_node(CLUSTER_FILE, NODE)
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


def _application(reference: str, *, reload: bool) -> Child:
    """Syncs and runs a worker against this node, whatever cluster its code names."""
    options = ["--for-dev", f"--config={CLUSTER_FILE.absolute()}", *(["--reload"] * reload)]
    options.append(f"--credentials={CREDENTIALS.absolute()}")
    return Child("Python worker", "worker", "run", reference, *options, verbose=True)


def _holds_jobs(source: Path) -> bool:
    files = source.iterdir() if source.is_dir() else [source]
    return any(file.suffix.lower() in JOB_SUFFIXES for file in files)


def _grant_queues(settings: Settings, source: Path | None) -> list[str]:
    """Grants the queues that the file needs, and returns all granted queues."""
    wanted: dict[str, set[str]] = defaultdict(lambda: {*QUEUES}, default={*QUEUES})
    if source is not None and _holds_jobs(source):
        files = list_files([str(source)], recursive=True).files
        texts = {name: read_text(name, "a job file", FILE_BYTES_MAX) for name in files}
        for document in read_what_is_good(texts).good:
            wanted[document.name.partition("/")[0]].add(document.job.queue or "default")
    policies = [NamespacePolicy(name, sorted(queues)) for name, queues in wanted.items()]
    with settings.client() as client:
        for policy in policies:
            with contextlib.suppress(InvalidArgument):  # loading reports it, with file and line
                client.apply_access(AccessPolicy(namespaces=[policy]), merge=True)
        return sorted({queue for each in client.get_access().namespaces for queue in each.queues})


def _load(source: Path, tz: str | None) -> None:
    if _holds_jobs(source):
        _invoke(apply, "--recursive", f"--file={source}")
        return
    arguments = [*([f"--tz={tz}"] if tz else []), "--", str(source)]
    try:
        _invoke(import_, "--prune", *arguments)
    except click.UsageError:  # pruning is unsafe with refused lines; any other error repeats
        _invoke(import_, *arguments)
        _output.note("warning: jobs that were imported from this file earlier are kept")


def _invoke(command: click.Command, *arguments: str) -> None:
    with command.make_context("", list(arguments), parent=click.get_current_context()) as ctx:
        command.invoke(ctx)


def _login_link(address: str, children: Sequence[Child]) -> str:
    """Waits for the dashboard, and asks it for a link that logs in once."""
    token = credentials.read(CREDENTIALS).token
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        _check(children)
        with contextlib.closing(http.client.HTTPConnection(address, timeout=START_S)) as connection:
            try:
                connection.request("POST", "/login/link", "{}", headers)
                return str(json.load(connection.getresponse())["url"])
            except ConnectionRefusedError:
                time.sleep(POLL_S)
            except (OSError, http.client.HTTPException, ValueError, KeyError):
                break
    return f"no login link from {address}; --verbose shows its log"


async def _supervise(settings: Settings, children: Sequence[Child], revision: int) -> None:
    watch = asyncio.create_task(_print_runs(settings, revision))
    while not watch.done():
        _check(children)
        await asyncio.wait([watch], timeout=1)
    await watch


async def _print_runs(settings: Settings, revision: int) -> None:
    async with AsyncClient(CLUSTER_FILE, credentials=CREDENTIALS, timeout=START_S) as client:
        async for changes in client.watch_runs(from_revision=revision):
            for run in changes.runs:
                if run.state is not RunState.PENDING:
                    print_change(settings, run)
                if run.state not in (RunState.PENDING, RunState.LEASED):
                    for line in _output.lines_of(_last_output(run))[-OUTPUT_LINES:]:
                        click.echo(f"    {line}")


def _last_output(run: Run) -> str:
    error = run.attempts[-1].error if run.attempts else None
    return error.message if error else output_of(run)[0] or ""
