"""Adds shards to a benchmark's cluster."""

from __future__ import annotations

from bench._cluster import Cluster
from tests.support.shard_processes import ShardedCluster
from tocsin import AsyncClient


async def grow_to(cluster: Cluster, client: AsyncClient, count: int) -> None:
    """Adds shards until there are this many. A node's name then stands for its supervisor."""
    sharded = ShardedCluster(cluster.scratch)
    await cluster.leader(client)
    for _ in range(count - 1):
        await sharded.add_shard(client)
    await sharded.until_whole(client)
    cluster.shard_pids = {
        f"{node}/{shard}": pid
        for node in cluster.scratch.node_ids
        for shard, pid in sorted(sharded.pids(node).items())
    }


async def until_whole(cluster: Cluster, client: AsyncClient) -> None:
    """Waits until every member is up in every shard."""
    await ShardedCluster(cluster.scratch).until_whole(client)
