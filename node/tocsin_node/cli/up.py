"""`tocsin up` runs all nodes of a cluster file on this machine.

It starts the processes, relays their output, reports the leader, and stops them.
"""

import asyncio
import contextlib
import os
import re
import signal
import socket
import sys
from asyncio.subprocess import PIPE, Process
from dataclasses import dataclass, field
from pathlib import Path

import click

from tocsin._platform.files import lock
from tocsin._transport.addresses import split_address
from tocsin.cli import _output
from tocsin.cli._bridge import checked_config
from tocsin.cli._files import BadInput
from tocsin.cli._options import Settings, config_option, pass_settings
from tocsin.client import AsyncClient
from tocsin.errors import ApiError
from tocsin_node.cli._login_link import login_link
from tocsin_node.config import Config
from tocsin_node.raft.storage.datadir import LOCK_NAME
from tocsin_node.security import local_auth
from tocsin_node.shards.process.folders import lock_file

# How often `up` asks the nodes who leads.
POLL_INTERVAL_S = 0.5
# A node that takes longer to answer is asked again in the next round.
POLL_TIMEOUT_S = 2.0
# Elections take a second or two; after this long without a leader, something is wrong.
LEADER_EXPECTED_S = 15.0
# The longest line of a node's output that is relayed.
LINE_BYTES_MAX = 1024 * 1024

_READY = re.compile(r"node (?P<id>\S+) ready: (?P<where>.*)")


@click.command()
@click.option("--data-dir", metavar="DIR", help="Override data_dir from the cluster file.")
@click.option(
    "-v", "--verbose", is_flag=True, help="Show all log messages, not only warnings and errors."
)
@config_option
@pass_settings
@click.pass_context
def up(ctx: click.Context, settings: Settings, /, *, data_dir: str | None, verbose: bool) -> None:
    """Start all nodes of a cluster file on this machine, and stop them on Ctrl-C.

    Each node is a separate process. Its process id is printed, so you can kill it to test failover.
    A second Ctrl-C kills the nodes immediately. Start workers separately: `tocsin worker shell` for
    commands, `tocsin worker notify` for notifications. Nodes that already run are left alone.

    With `auth: local`, the nodes create the private credential .tocsin-local/admin.cred beside the
    cluster file, and refuse other users. Your commands in that folder find it. Elsewhere, set
    TOCSIN_CREDENTIALS to its path. To replace it, delete it and restart a node.

    \b
    Examples:
      tocsin up
      tocsin up -c cluster.yaml --data-dir /tmp/tocsin
    """
    if settings.config is None and not settings.cluster_file.exists():
        raise BadInput(
            "there is no cluster.yaml here: pass -c FILE, or start a local node with tocsin dev"
        )
    config = checked_config(settings.cluster_file)
    if config.has_access_control:
        raise BadInput(
            f"{settings.cluster_file} enables auth: start each node with tocsin node --node ID"
        )
    missing = []
    for node_id in config.node_ids:
        folder = Path(data_dir) if data_dir else config.data_dir
        if _is_locked(folder / node_id / LOCK_NAME) or _is_locked(lock_file(folder, node_id)):
            _output.note(f"{node_id} is already running, and stays up after Ctrl-C")
        else:
            missing.append(node_id)
    if not missing:
        raise click.ClickException("all nodes are already running")
    runner = _Up(settings.cluster_file, config, missing, data_dir, verbose=verbose)
    ctx.exit(asyncio.run(runner.run()))


def _is_locked(path: Path) -> bool:
    try:
        with path.open("r+b") as file:
            lock(file.fileno(), wait=False)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _free_web_address(config: Config, node_ids: list[str]) -> str | None:
    for address in filter(None, (config.node(each).web_address for each in node_ids)):
        with contextlib.suppress(OSError):
            socket.create_server(split_address(address)).close()
            return address
    return None


def node_arguments(node_id: str, path: Path, data_dir: str | None) -> list[str]:
    arguments = ["--node", node_id, "-c", str(path)]
    return arguments + (["--data-dir", data_dir] if data_dir else [])


@dataclass
class _Child:
    """One node's process."""

    node_id: str
    process: Process
    ready: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_up(self) -> bool:
        return self.process.returncode is None


class _Up:
    """The processes of one `tocsin up`, from their start to the end of the last one."""

    def __init__(
        self,
        path: Path,
        config: Config,
        node_ids: list[str],
        data_dir: str | None,
        *,
        verbose: bool,
    ) -> None:
        self._path = path
        self._config = config
        self._node_ids = node_ids
        self._data_dir = data_dir
        self._verbose = verbose
        self._children: list[_Child] = []
        self._stops_asked = 0
        self._failed_start = False
        # Only one that is free now, because the admin's token is sent to it without TLS.
        self._dashboard = _free_web_address(config, node_ids) if config.has_local_auth else None
        # The option that suggested commands need to find this cluster.
        self._option = "" if path == Path("cluster.yaml") else f" -c {path}"

    async def run(self) -> int:
        """Returns the exit code: 0 when it was told to stop, 1 when nodes ended by themselves."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._stop)
        async with asyncio.TaskGroup() as tasks:
            lives = []
            for node_id in self._node_ids:
                child = await self._start(node_id)
                self._children.append(child)
                lives.append(tasks.create_task(self._live(child)))
            story = tasks.create_task(self._tell_who_leads())
            await asyncio.wait(lives)
            story.cancel()
        if self._stops_asked and not self._failed_start:
            _output.note("all nodes have stopped")
            return 0
        reason = "a node could not start" if self._failed_start else "all nodes have exited"
        _output.note(f"error: {reason}")
        return 1

    async def _start(self, node_id: str) -> _Child:
        arguments = node_arguments(node_id, self._path, self._data_dir)
        environment = dict(os.environ)
        if not self._verbose:
            environment.setdefault("TOCSIN_LOG__LEVEL", "warning")
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tocsin_node",
            *arguments,
            env=environment,
            stdout=PIPE,
            stderr=asyncio.subprocess.STDOUT,
            limit=LINE_BYTES_MAX,
            # A Ctrl-C in the terminal is for this process, which then asks the nodes to stop.
            process_group=0,
        )
        return _Child(node_id, process)

    async def _live(self, child: _Child) -> None:
        """Relays a node's output until it exits, and reports an unexpected exit."""
        assert child.process.stdout is not None
        while line := await _line(child.process.stdout):
            self._pass_on(child, line)
        code = await child.process.wait()
        if self._stops_asked:
            return
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        _output.note(f"{child.node_id} (pid {child.process.pid}) ended: {how}")
        if not child.ready.is_set():
            self._failed_start = True
            self._stop()
            return
        up = sum(other.is_up for other in self._children)
        _output.note(
            f"{up} of {len(self._children)} nodes up; start it again with:"
            f" tocsin node --node {child.node_id} -c {self._path}"
            + (f" --data-dir {self._data_dir}" if self._data_dir else "")
        )

    def _pass_on(self, child: _Child, line: str) -> None:
        ready = _READY.search(line)
        if ready:
            child.ready.set()
            # The addresses and the process id, as the node itself says them.
            click.echo(f"{child.node_id}  {_output.safe(ready['where'])}")
            sys.stdout.flush()
        else:
            _output.note(f"{child.node_id} | {line}")

    async def _tell_who_leads(self) -> None:
        """Prints each change of leader. It only reads, so it can be cancelled at any point."""
        for child in self._children:
            await child.ready.wait()
        loop = asyncio.get_running_loop()
        known, missing_since = ("", 0), loop.time()
        async with AsyncClient(self._path, timeout=POLL_TIMEOUT_S) as client:
            while True:
                leader, term = await _leader(client, self._node_ids)
                if self._stops_asked:
                    return  # do not report leadership transfers during shutdown
                if leader and (leader, term) != known:
                    click.echo(f"{leader} leads (term {term}); Ctrl-C stops these nodes")
                    sys.stdout.flush()
                    if not known[0]:
                        _output.note(
                            "next, in another shell: start your Python worker, or for commands, "
                            f"tocsin worker shell{self._option}"
                        )
                        await self._print_login_link()
                    known = (leader, term)
                if leader:
                    missing_since = loop.time()
                elif missing_since and loop.time() - missing_since > LEADER_EXPECTED_S:
                    _output.note(
                        f"warning: no leader for {LEADER_EXPECTED_S:.0f} s; a majority of the "
                        "nodes must be running"
                    )
                    missing_since = 0.0
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _print_login_link(self) -> None:
        def check() -> None:
            if not all(child.is_up for child in self._children):
                raise ChildProcessError

        if self._dashboard is None:
            return
        file = local_auth.credential_file(self._config)
        with contextlib.suppress(ChildProcessError):  # `_live` reports that node.
            link = await asyncio.to_thread(login_link, self._dashboard, file, check=check)
            click.echo(f"dashboard: {link}")
            sys.stdout.flush()

    def _stop(self) -> None:
        """Asks the nodes to stop; the second time, kills them."""
        self._stops_asked += 1
        if self._stops_asked == 1:
            _output.note("stopping the nodes; Ctrl-C again kills them")
        for child in self._children:
            with contextlib.suppress(ProcessLookupError):
                if not child.is_up:
                    continue
                if self._stops_asked == 1:
                    child.process.terminate()
                else:
                    child.process.kill()


async def _line(stream: asyncio.StreamReader) -> str:
    """The next line without its newline. An empty line gives " ", and end of stream gives ""."""
    try:
        raw = await stream.readline()
    except ValueError:
        return "(a line too long to show)"
    return raw.decode(errors="replace").rstrip("\n") or ("" if not raw else " ")


async def _leader(client: AsyncClient, node_ids: list[str]) -> tuple[str, int]:
    """Who leads in the newest term that any node knows of; an empty id if that is not known."""
    answers = await asyncio.gather(
        *(client.cluster_status(node_id) for node_id in node_ids), return_exceptions=True
    )
    for answer in answers:
        if isinstance(answer, BaseException) and not isinstance(answer, ApiError):
            raise answer
    known = [answer for answer in answers if not isinstance(answer, BaseException)]
    term = max((answer.term for answer in known), default=0)
    return max((answer.leader_id for answer in known if answer.term == term), default=""), term
