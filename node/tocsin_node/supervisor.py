"""The process of a sharded node: it runs one child for each shard, and the web process.

`tocsin node` replaces itself with this module, so the node keeps its process id. The supervisor
holds no state, and reads the shards from the data directory. It ends when it is told to, or when
every shard has failed to start, met a fatal error or removed this node.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from tocsin import _lazy_imports
from tocsin._platform.files import lock
from tocsin_node.config import Config, ConfigError, UnknownNode, load
from tocsin_node.raft.storage.datadir import IDENTITY_NAME, has_identity
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runtime.exit_codes import EXIT_NOT_STARTED, EXIT_OK, EXIT_USAGE
from tocsin_node.runtime.log_format import log_to_stderr
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.security.settling import read_settled
from tocsin_node.shards.process import folders
from tocsin_node.shards.process.child import Child
from tocsin_node.web.process import WebProcess

LOOK_S = 0.1
SCAN_EVERY = 5  # looks
WEB_WAITS_MAX = 300  # looks, for home to start; the other shards then get a web process without it
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
WITH_STDIN = "--stop-with-stdin"
HOME = 0  # The supervisor stays small by not importing the state machine.

log = logging.getLogger("tocsin_node.supervisor")


def become_supervisor(config: Config, node_id: str, level: str, flags: Sequence[str]) -> NoReturn:
    """Replaces this process. `flags` may hold `WITH_STDIN`, and flags for home's first start."""
    sys.stdout.flush()
    sys.stderr.flush()
    arguments = node_id, str(config.path), str(config.data_dir), level, *flags
    module = "tocsin_node.supervisor"
    os.execv(sys.executable, [sys.executable, "-P", "-m", module, *arguments])  # noqa: S606


def main(node_id: str, path: str, data_dir: str, level: str, *flags: str) -> int:
    _lazy_imports.load_for_node()
    try:
        config = read_settled(lambda: load(path), ConfigError)
        config.node(node_id)
    except (ConfigError, UnknownNode) as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    config = dataclasses.replace(config, data_dir=Path(data_dir))
    log_to_stderr(level, config.log.format)
    try:
        file = folders.lock_file(config.data_dir, node_id)
        lock(os.open(file, os.O_RDWR | os.O_CREAT, 0o600), wait=False)
    except OSError as error:
        in_use = "is in use by another node process" if isinstance(error, BlockingIOError) else ""
        problem = in_use or f"cannot be used: {error.strerror}"
        print(f"error: data folder {config.node_data_dir(node_id)} {problem}", file=sys.stderr)
        return EXIT_NOT_STARTED
    return asyncio.run(Supervisor(config, node_id, level).run(flags))


class Supervisor:
    def __init__(self, config: Config, node_id: str, level: str) -> None:
        self._config = config
        self._node = config.node(node_id)
        self._home_folder = config.node_data_dir(node_id)
        self._arguments = (
            f"--node={node_id}",
            f"--config={config.path}",
            f"--data-dir={config.data_dir}",
            f"--log-level={level}",
        )
        self._children: dict[int, Child] = {}
        self._deleted: set[int] = set()
        self._membership = Membership()
        self._web = WebProcess(config, node_id, lambda: self._membership)
        self._serving_web: asyncio.Task[None] | None = None
        self._web_waits = 0
        self._is_ready = False
        self._stop = asyncio.Event()

    async def run(self, flags: Sequence[str]) -> int:
        loop = asyncio.get_running_loop()
        for number in STOP_SIGNALS:
            loop.add_signal_handler(number, self._stop.set)
        if WITH_STDIN in flags:
            loop.add_reader(sys.stdin, self._on_stdin)
        once = [flag for flag in flags if flag != WITH_STDIN]
        self._children[HOME] = Child(HOME, self._arguments, once)
        await self._supervise()
        # A second signal ends this process at once, and the children with it.
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)
        log.info("node %s is stopping", self._node.id)
        codes = [child.exit_code for child in self._children.values()]
        tasks = [child.task for child in self._children.values()]
        for child in self._children.values():
            child.stop()
        if self._serving_web is not None:
            self._serving_web.cancel()
            tasks.append(self._serving_web)
        await asyncio.wait(tasks)
        return EXIT_OK if self._stop.is_set() else max(EXIT_OK, codes[0])

    def _on_stdin(self) -> None:
        asyncio.get_running_loop().remove_reader(sys.stdin)
        self._stop.set()

    async def _supervise(self) -> None:
        while True:
            await self._scan()
            for _ in range(SCAN_EVERY):
                self._serve_web()
                self._share_alarms()
                if self._stop.is_set() or self._is_finished():
                    return
                self._announce()
                await asyncio.sleep(LOOK_S)

    async def _scan(self) -> None:
        """Starts the shards that have a folder, and stops and deletes the removed ones."""
        removed = folders.read_roster(self._home_folder).removed
        for shard_id in folders.shard_folders(self._config.data_dir, self._node.id):
            if shard_id not in self._children and shard_id not in removed:
                self._children[shard_id] = Child(shard_id, self._arguments)
        for shard_id in set(removed) - self._deleted:
            if (child := self._children.get(shard_id)) is not None:
                child.stop()
                if not child.task.done():
                    continue
                del self._children[shard_id]
            self._deleted.add(shard_id)
            folder = folders.shard_folder(self._config.data_dir, self._node.id, shard_id)
            await asyncio.to_thread(_delete, folder)

    def _serve_web(self) -> None:
        """The web process keeps run logs in home's folder, so it needs that to be there."""
        home = self._children[HOME]
        self._membership = home.report.membership or self._membership
        self._web_waits += 1
        has_waited = home.is_settled or self._web_waits > WEB_WAITS_MAX
        may_start = has_waited and not home.report.removed
        if self._serving_web is None and may_start and has_identity(self._home_folder):
            self._serving_web = keep_running(self._web.supervise, "supervising the web process")

    def _share_alarms(self) -> None:
        down = [
            f"the process of shard {shard_id} on node {self._node.id} is down: {child.problem}"
            for shard_id, child in self._children.items()
            if child.problem
        ]
        web = {"web": [*self._web.alarms()], "log_followers": [*self._web.follower_alarms()]}
        for shard_id, child in self._children.items():
            child.notify({"shard_process": down} | (web if shard_id == HOME else {}))

    def _is_finished(self) -> bool:
        web = self._serving_web
        hands_over_logs = self._membership.removed and web is not None and not web.done()
        return not hands_over_logs and all(each.has_failed for each in self._children.values())

    def _announce(self) -> None:
        if self._is_ready or not all(child.is_settled for child in self._children.values()):
            return
        if any(child.report.ready for child in self._children.values()):
            self._is_ready = True
            print(ready_line(self._config, self._node.id), file=sys.stderr, flush=True)


def ready_line(config: Config, node_id: str) -> str:
    node = config.node(node_id)
    dashboard = f" web {node.web_url}" if node.web_address else ""
    addresses = f"api {node.api_address} raft {node.raft_address}{dashboard}"
    return f"node {node.id} ready: {addresses} pid {os.getpid()}"


def _delete(folder: Path) -> None:
    if not folder.exists():
        return
    log.info("deleting %s, because its shard was removed", folder)
    with contextlib.suppress(OSError):
        (folder / IDENTITY_NAME).unlink()
    shutil.rmtree(folder.resolve(), ignore_errors=True)  # A mount point stays, empty.


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
