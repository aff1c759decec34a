"""Real node and worker processes on loopback, each ended by its own process id."""

import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tests.support import async_waiting
from tocsin import ApiError, AsyncClient
from tocsin_node.verify.scratch import Scratch

PATIENCE_S = 60.0
SETTINGS = """\
leases: {default: 3s}
retry: {initial: 500ms, max_attempts: 10}
limits: {runs_per_job: 1000}
raft: {segment: 4MiB, disk_reserve: 1MiB}
"""


class ProcessCluster:
    """A scratch cluster, and the questions that tests ask it."""

    def __init__(self, scratch: Scratch) -> None:
        self.scratch = scratch

    def client(self) -> AsyncClient:
        return AsyncClient(str(self.scratch.config), credentials=self.scratch.credentials)

    def start(self) -> None:
        """Starts all nodes, and returns when each listens or has exited."""
        for node_id in self.scratch.node_ids:
            self.scratch.start_node(node_id)
        self.until_listening(*self.scratch.node_ids)

    def until_listening(self, *node_ids: str) -> None:
        """On a busy machine, a node can take longer to start than a client waits."""
        deadline = time.monotonic() + PATIENCE_S
        for node_id in node_ids:
            nodes = yaml.safe_load(self.scratch.config_of(node_id).read_text())["nodes"]
            address = next(node["api"] for node in nodes if node["id"] == node_id)
            while node_id not in self.scratch.dead() and not _accepts(address):
                assert time.monotonic() < deadline, f"not listening: {self.scratch.tail(node_id)}"
                time.sleep(0.05)

    async def leader(self, client: AsyncClient) -> str:
        """The node that says of itself that it leads."""
        found: list[str] = []

        async def somebody_leads() -> bool:
            for node_id in set(self.scratch.node_ids) - set(self.scratch.dead()):
                try:
                    status = await client.cluster_status(node_id)
                except ApiError:
                    continue
                if status.leader_id == node_id:
                    found.append(node_id)
                    return True
            return False

        await self.until("somebody leads", somebody_leads)
        return found[0]

    async def until(self, what: str, condition: Callable[[], Awaitable[bool]]) -> None:
        """Waits for a condition; if it does not come, says what it was and what was logged."""

        def logs() -> str:
            return "\n".join(
                f"{name}:\n{self.scratch.tail(name)}" for name in self.scratch.processes
            )

        await async_waiting.until(condition, what, logs=logs, every_s=0.05)

    def tocsin(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """The command line, as a user runs it."""
        return subprocess.run(
            [sys.executable, "-m", "tocsin", "-c", str(self.scratch.config), *arguments],
            env=self.scratch.client_environment(),
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )


def _accepts(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=1).close()
    except OSError:
        return False
    return True


@contextmanager
def running(folder: Path, nodes: int, *, secured: bool = False) -> Iterator[ProcessCluster]:
    """A started cluster of n1, n2, ... that is stopped in the end."""
    scratch = Scratch(
        folder, [f"n{number + 1}" for number in range(nodes)], SETTINGS, secured=secured
    )
    try:
        cluster = ProcessCluster(scratch)
        cluster.start()
        yield cluster
    finally:
        scratch.stop()


@pytest.fixture
def three(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running(tmp_path, 3) as cluster:
        yield cluster


@pytest.fixture
def five(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running(tmp_path, 5) as cluster:
        yield cluster
