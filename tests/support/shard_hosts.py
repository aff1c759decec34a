"""Sharded nodes in this process. A task takes the place of each node's supervisor."""

import asyncio
import contextlib

import yaml

from tests.support.api import DEADLINE_S, config, until
from tests.support.shards import free_offset
from tocsin import ApiError, AsyncClient
from tocsin._durable import write_private
from tocsin_node.config import load
from tocsin_node.raft.errors import NodeRemoved
from tocsin_node.runtime.ports import PORTS
from tocsin_node.security import certs
from tocsin_node.security.provision import ADMIN_FILE
from tocsin_node.server import Server
from tocsin_node.shards.process import folders
from tocsin_node.shards.process.startup import check_shard_start


def free_address_at(offsets):
    """An address that is also free at each of the offsets."""
    bases = [f"127.0.0.1:{PORTS.start + offset}" for offset in offsets]
    return f"127.0.0.1:{PORTS.start + free_offset(bases)}"


def admit(path, node_id, offsets):
    """Issues a new member's certificate, and returns its own cluster file and its addresses."""
    document = yaml.safe_load(path.read_text())
    addresses = {listener: free_address_at(offsets) for listener in ("raft", "api")}
    document["nodes"].append({"id": node_id, "added": True, **addresses})
    own = path.with_name(f"{node_id}.yaml")
    own.write_text(yaml.safe_dump(document))
    found = load(own, env={})
    name, files = (
        certs.NodeName(found.cluster_id, node_id),
        certs.node_files(found.certs_dir, node_id),
    )
    key, certificate = certs.Authority(found.certs_dir).issue(name, days=30, hosts=["127.0.0.1"])
    write_private(files.key, key)
    write_private(files.cert, certificate)
    return own, addresses


class Hosts:
    def __init__(self, home):
        self.config = home
        self.configs = dict.fromkeys(home.node_ids, home)
        self.servers = {}  # by node and shard
        self.held = set()  # nodes and shards whose process is kept from starting
        self.fatal = []
        self._tasks = {}

    async def start(self, node_id, flag=None):
        home = self.configs[node_id]
        rejoin = flag is not None and check_shard_start(home, node_id, 0, flag)[1]
        lifecycle = (await self._serve(home, node_id, rejoin=rejoin)).shards.lifecycle
        self._tasks[node_id] = [
            asyncio.create_task(lifecycle.run(rejoin=flag == "rejoin", restart=None)),
            asyncio.create_task(self._supervise(node_id)),
        ]

    async def stop(self, node_id):
        following, supervising = self._tasks.pop(node_id)
        following.cancel()
        await supervising
        for key in [key for key in self.servers if key[0] == node_id]:
            await self.servers.pop(key).stop()

    async def stop_shard(self, node_id, shard):
        self.held.add((node_id, shard))
        await self.servers.pop((node_id, shard)).stop()

    async def join(self, node_id):
        offsets = [shard.port_offset for shard in (await self.state()).sharding.live()]
        path, addresses = admit(self.config.path, node_id, offsets)
        self.configs[node_id] = load(path, env={})
        await self.start(node_id, "join")
        await self.client.add_member(node_id, addresses)

    def free_offset(self):
        nodes = (home.node(node_id) for node_id, home in self.configs.items())
        return free_offset(address for node in nodes for address in node.advertised.values())

    async def add_shard(self):
        await self.whole()
        shard = await self.client.add_shard(port_offset=self.free_offset(), wait_s=2 * DEADLINE_S)
        assert shard.state.name == "ACTIVE", shard.error
        return shard.id

    async def whole(self):
        """Waits until every member is up, and votes in every shard."""

        async def is_whole():
            members = await self.client.list_members()
            return all(each.reachable and not each.join_progress for each in members)

        await eventually(is_whole)

    async def leader(self, shard=0):
        def serving():
            found = (each for (_, id_), each in self.servers.items() if id_ == shard)
            return next((each for each in found if each.group.leadership.serves), None)

        await until(serving)
        return serving()

    async def state(self, shard=0):
        return (await self.leader(shard)).group.replica.state

    async def voters(self, shard):
        return set((await self.leader(shard)).group.engine.members.committed.voters)

    def alarms(self, node_id, kind):
        return self.servers[node_id, 0].group.replica.alarms.by_kind(leads=True).get(kind, [])

    async def _serve(self, found, node_id, *, rejoin):
        server = Server(found, node_id, on_fatal=self.fatal.append, rejoin=rejoin)
        await server.start()
        self.servers[node_id, found.shard_id] = server
        return server

    async def _supervise(self, node_id):
        home = self.configs[node_id]
        while node_id in self._tasks:
            for shard in folders.shard_folders(home.data_dir, node_id):
                if (node_id, shard) not in {*self.servers, *self.held}:
                    found, rejoin = check_shard_start(home, node_id, shard, None)
                    await self._serve(found, node_id, rejoin=rejoin)
            await asyncio.sleep(0.02)


async def eventually(condition):
    async with asyncio.timeout(2 * DEADLINE_S):
        while True:
            with contextlib.suppress(ApiError):
                if await condition():
                    return
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def hosts(folder, nodes):
    """A secured cluster with only home, and an admin's `client`."""
    found = Hosts(config(folder, nodes, secured=True, timeout="[400ms, 800ms]"))
    credentials = folder / ADMIN_FILE
    async with AsyncClient(found.config.path, credentials=credentials, timeout=30) as found.client:
        try:
            for node_id in found.config.node_ids:
                await found.start(node_id)
            yield found
        finally:
            await asyncio.gather(*map(found.stop, list(found._tasks)))
    assert all(isinstance(error, NodeRemoved) for error in found.fatal), found.fatal
