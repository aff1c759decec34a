"""Collects the final state of each replica through the public API.

Equal states at one log index give identical backups, so a backup's checksum is the state's digest.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from tocsin import ApiError, AsyncClient
from tocsin_node.verify.cluster import DrillFailed
from tocsin_node.verify.history import Replicas, ReplicaState

CATCH_UP_S = 30.0
POLL_S = 0.2
READ_TIMEOUT_S = 10.0

Reader = Callable[[str], Awaitable[ReplicaState]]


async def read_digest(client: AsyncClient, folder: Path, node_id: str) -> ReplicaState:
    """Reads a node's state by taking a backup, which stays in `folder` for inspection."""
    backup = await client.backup(folder / f"{node_id}.backup", node_id=node_id)
    return ReplicaState(node_id, backup.index, backup.sha256)


async def read_index(client: AsyncClient, node_id: str) -> ReplicaState:
    """Reads only a node's applied index: a cluster in use never rests at one index."""
    return ReplicaState(node_id, (await client.cluster_status(node_id)).applied_index)


async def final_states(
    read: Reader, leader_id: str, node_ids: Sequence[str], *, timeout_s: float = CATCH_UP_S
) -> Replicas:
    """Reads all nodes until they are comparable with the leader, or the timeout passes.

    Raises:
        DrillFailed: the leader did not respond, or the log kept growing between the reads.
    """
    deadline = time.monotonic() + timeout_s
    required: int | None = None
    while True:
        states = await asyncio.gather(*(_try(read, node_id) for node_id in node_ids))
        leader = states[node_ids.index(leader_id)]
        expired = time.monotonic() >= deadline
        if leader.index is not None:
            required = leader.index if required is None else required
            behind = any(each.index is None or each.index < required for each in states)
            comparable = not leader.digest or all(each.index == leader.index for each in states)
            if (behind and expired) or (not behind and comparable):
                return Replicas(required, leader, states)
        if expired:
            indexes = ", ".join(f"{each.node_id}: {each.error or each.index}" for each in states)
            raise DrillFailed(f"could not read all replicas at the same log index ({indexes})")
        await asyncio.sleep(POLL_S)


async def _try(read: Reader, node_id: str) -> ReplicaState:
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            return await read(node_id)
    except (ApiError, TimeoutError) as error:
        return ReplicaState(node_id, None, error=str(error) or "timed out")
