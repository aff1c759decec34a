"""A sharded cluster of real processes: each node is a supervisor with one child for each shard.

`scratch.processes[node]` is the supervisor, so `scratch.kill(node)` ends the whole node.
"""

import contextlib
import os
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.support.cluster import SETTINGS, ProcessCluster
from tests.support.shards import free_offset
from tocsin import ApiError, AsyncClient
from tocsin.shards import ShardState
from tocsin_node.config import load
from tocsin_node.verify.scratch import Scratch
from tocsin_node.verify.shard_drill import shard_pids


class ShardedCluster(ProcessCluster):
    """It can wrap the `scratch` of any running cluster."""

    def free_offset(self) -> int:
        nodes = load(self.scratch.config).nodes
        return free_offset(address for node in nodes for address in node.advertised.values())

    async def until_whole(self, client: AsyncClient) -> None:
        """Waits until every member is up, and is connected and votes in every shard."""

        async def is_whole() -> bool:
            with contextlib.suppress(ApiError):
                members = list(await client.list_members())
                # Home reports only its own links, and a shard's process may connect later.
                for shard in await client.list_shards():
                    if shard.id and shard.state is ShardState.ACTIVE:
                        with client._pinned(shard.id):
                            members += await client.list_members()
                return all(each.reachable and not each.join_progress for each in members)
            return False

        await self.until("every member is up", is_whole)

    async def add_shard(self, client: AsyncClient) -> int:
        """Adds an active shard and returns its id. The first one restarts every node in turn."""
        await self.until_whole(client)
        shard = await client.add_shard(port_offset=self.free_offset())
        logs = (f"{name}:\n{self.scratch.tail(name, 30)}" for name in self.scratch.processes)
        assert shard.state is ShardState.ACTIVE, "\n".join([shard.error, *logs])
        return shard.id

    async def shard_leader(self, client: AsyncClient, shard_id: int) -> str:
        found: list[str] = []

        async def somebody_leads() -> bool:
            with contextlib.suppress(ApiError):
                shards = await client.list_shards()
                found.extend(s.leader_id for s in shards if s.id == shard_id and s.leader_id)
            return bool(found)

        await self.until(f"somebody leads shard {shard_id}", somebody_leads)
        return found[0]

    def pids(self, node_id: str) -> dict[int, int]:
        """The process ids of a node's running shards, by shard."""
        return shard_pids(self.scratch.processes[node_id].pid)

    def kill_shard(self, node_id: str, shard_id: int) -> int:
        """Kills one process, which its supervisor then restarts. Returns the old process id."""
        pid = self.pids(node_id)[shard_id]
        os.kill(pid, signal.SIGKILL)
        return pid

    @contextlib.contextmanager
    def frozen(self, shard_id: int, node_ids: Iterable[str] | None = None) -> Iterator[None]:
        """Stops the shard's processes, by default on every node, until the block ends."""
        pids = [self.pids(node_id)[shard_id] for node_id in node_ids or self.scratch.node_ids]
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def running(
    folder: Path, nodes: int, *, secured: bool = False, settings: str = SETTINGS
) -> Iterator[ShardedCluster]:
    """A started cluster of n1, n2, ... that has only home so far."""
    scratch = Scratch(folder, [f"n{n + 1}" for n in range(nodes)], settings, secured=secured)
    try:
        cluster = ShardedCluster(scratch)
        cluster.start()
        yield cluster
    finally:
        scratch.stop()
