"""Adds shards to a benchmark's cluster."""

from collections import Counter

from bench._cluster import Cluster, until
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


async def until_spread(client: AsyncClient) -> None:
    """Waits until the cluster has spread the shards' leaders, and so will transfer no more."""

    async def is_even() -> bool:
        shards = await client.list_shards()
        led = Counter(shard.leader_id for shard in shards)
        counts = [led[node] for node in shards[0].api_addresses]
        return "" not in led and max(counts) - min(counts) <= 1

    await until("the leaders are spread", is_even, patience_s=300, every_s=0.5)


async def until_whole(cluster: Cluster, client: AsyncClient) -> None:
    """Waits until every member is up in every shard."""
    await ShardedCluster(cluster.scratch).until_whole(client)
