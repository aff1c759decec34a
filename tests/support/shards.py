"""A sharded cluster in this process: one `ServerCluster` of real nodes for each shard."""

import asyncio
import contextlib

from tests.support.api import DEADLINE_S, ServerCluster, config, until
from tocsin import AsyncClient
from tocsin._transport.addresses import split_address
from tocsin_node.core.command import (
    AddShard,
    AdoptNamespace,
    PlaceNamespace,
    SetShardState,
)
from tocsin_node.core.sharding import ShardState
from tocsin_node.runtime import ports
from tocsin_node.server import Server


def free_offset(addresses):
    """A port offset at which all addresses are free. They are reserved as `free_ports` does it."""
    return ports.free_offset([split_address(address)[1] for address in addresses])


class Sharded:
    """`shards[0]` is home. Each value is a `ServerCluster`."""

    def __init__(self, home_config):
        self.config = home_config
        self.shards = {0: ServerCluster(home_config)}

    async def leader(self, shard=0):
        """The server that leads a shard."""
        cluster = self.shards[shard]
        return cluster.servers[await cluster.leader()]

    async def state(self, shard=0):
        return (await self.leader(shard)).group.replica.state

    async def execute(self, shard, command):
        return await (await self.leader(shard)).group.replica.execute(command)

    def stubs(self, shard=0, node="n1"):
        return self.shards[shard].stubs[node]

    def client(self, shard=0, **options):
        """An AsyncClient that is given the ports of one shard. Use it with `async with`."""
        if self.config.auth is not None:
            options.setdefault("credentials", self.shards[0].admin_file)
        return AsyncClient(list(self.shards[shard].config.api_addresses().values()), **options)

    async def add_shard(self):
        shard = max(self.shards) + 1
        offset = free_offset(at for node in self.config.nodes for at in node.advertised.values())
        await self.execute(0, AddShard(shard, offset))
        self.shards[shard] = ServerCluster(self.config.for_shard(shard, offset))
        await self.shards[shard].start()
        await self.execute(0, SetShardState(shard, ShardState.ACTIVE))
        listed = tuple((await self.state()).sharding.shards.values())
        for other in self.shards.keys() - {0}:
            await (await self.leader(other)).shards.copies.receiver.refresh(DEADLINE_S)
        await until(lambda: all(self._knows(server, listed) for server in self.servers()))
        return shard

    @staticmethod
    def _knows(server, listed):
        return set(server.group.replica.state.sharding.shards.values()) == set(listed)

    async def place(self, namespace, shard):
        """Places a new namespace in a shard."""
        placement = (await self.execute(0, PlaceNamespace(namespace, shard))).value
        assert placement.shard == shard, placement
        await self.execute(shard, AdoptNamespace(namespace, placement.epoch))

    def servers(self):
        return [server for cluster in self.shards.values() for server in cluster.servers.values()]

    async def stop_shard(self, shard):
        cluster = self.shards[shard]
        await asyncio.gather(*map(cluster.stop_node, list(cluster.servers)))

    async def start_shard(self, shard):
        """Starts the stopped nodes of a shard again, on their folders."""
        cluster = self.shards[shard]
        for node_id in cluster.config.node_ids:
            if node_id not in cluster.servers:
                server = Server(cluster.config, node_id, on_fatal=cluster.fatal.append)
                await server.start()
                cluster.servers[node_id] = server
        await cluster.leader()


@contextlib.asynccontextmanager
async def sharded(folder, shards=2, nodes=1, **options):
    """`shards` counts home. The options are those of `tests.support.api.config`."""
    cluster = Sharded(config(folder, nodes, **options))
    try:
        async with asyncio.timeout(DEADLINE_S * shards):
            await cluster.shards[0].start()
            for _ in range(1, shards):
                await cluster.add_shard()
        yield cluster
    finally:
        await asyncio.gather(*(each.stop() for each in cluster.shards.values()))
