"""Three hosts with a real server for each shard.

Raft, the supervisor with its folders, and the signatures of internal calls are stand-ins.
"""

import contextlib
import functools
import math
import random
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

from tests.scheduler_sim import nodes
from tests.scheduler_sim.consensus import SlowEngine
from tests.scheduler_sim.process import Loop
from tocsin._platform import cpu, memory
from tocsin._transport.directory import Directory
from tocsin_node.core.sharding import HOME, ShardState
from tocsin_node.raft._clock import Fitness
from tocsin_node.schedule import ZoneDatabase
from tocsin_node.schedule.zone import installed_zones
from tocsin_node.security import node_proof
from tocsin_node.shards.process import host

STOPS_WITHIN = 2.0  # seconds from a shard's removal to the end of its processes
_CERTIFICATES = SimpleNamespace(current=SimpleNamespace(pem=SimpleNamespace(ca=b"")))


@contextlib.contextmanager
def stand_ins(sim):
    with (
        mock.patch.object(host, "Host", functools.partial(_Host, sim)),
        mock.patch.multiple(node_proof, make=lambda *_: (b"", b""), sender=lambda *_: "n1"),
        # Placements and moves must depend on the seed alone.
        mock.patch.object(cpu, "used_s", float),
        mock.patch.object(memory, "available_bytes", return_value=None),
        mock.patch.object(Directory, "update", _update_in_seeded_order),
    ):
        yield


def _update_in_seeded_order(directory, found, update=Directory.update):
    """A protobuf map has another order in each process, and clients try members in that order."""
    update(directory, found)
    directory.addresses = {
        shard: dict(random.sample(sorted(members.items()), len(members)))
        for shard, members in directory.addresses.items()
    }


class ShardedCluster:
    """Has the attributes of one of its groups, `focus`, at which the faults of one group strike."""

    group_type = None  # in place of `Group`

    def __init__(self, sim, zones: ZoneDatabase | None = None):
        self.zones = zones or installed_zones()  # for the processes that start from now on
        self.groups = {}  # by shard, including removed ones
        self._sim = sim
        self._nobody = SimpleNamespace(dead=True, silent=False, loop=Loop(sim), endpoint=None)
        self._nobody.loop.freeze_for(math.inf)
        self.focus = self.home = self.start_shard(HOME, 0)
        self.addresses = self.home.addresses

    def __getattr__(self, name):
        return getattr(self.focus, name)

    @property
    def live(self):
        return [group for group in self.groups.values() if not group.is_removed]

    def at(self, address):
        for group in self.groups.values():
            if address in group.addresses.values():
                return group.at(address)
        return self._nobody

    def start_shard(self, shard, port_offset):
        if shard not in self.groups:
            config = self._sim.config.for_shard(shard, port_offset)
            self.groups[shard] = (self.group_type or Group)(self._sim, config, self)
        return self.groups[shard]

    def stop_removed(self, state):
        for shard in state.sharding.shards.values():
            group = self.groups.get(shard.id)
            if shard.state is ShardState.REMOVED and group and not group.is_removed:
                group.is_removed = True
                self._sim.later(self._sim.rng.uniform(0.05, STOPS_WITHIN), group.stop)

    def restart(self):
        """Kills every process, and starts it again."""
        for group in self.live:
            group.stop()
            group.elect_soon()


class Group(nodes.SchedulerSimCluster):
    """One shard. Its followers apply the log too, because they route calls by it."""

    node_type = None  # in place of `_Node`

    def __init__(self, sim, config, cluster):
        self.shard = config.shard_id
        self.is_removed = False
        self._cluster = cluster
        self._applied_index = 0
        super().__init__(sim, config)

    def catch_up(self, node):
        node.loop.perform(node.group.engine.follow, self._applied_index)

    def stop(self):
        if self.leader:
            self.log.depose(noticed_after=0.0)
        for node in self.nodes.values():
            if not node.dead:
                self.kill(node, silent=False, restart_after=0.01)

    def elect_soon(self):
        self._sim.later(0.05, self._elect)

    def _build(self, node_id):
        node = (self.node_type or _Node)(
            self._sim, self.log, node_id, config=self.config, zones=self._cluster.zones
        )
        node.server._peers.certificates = _CERTIFICATES
        node.server._peers.register(node.port)
        node.group.engine.tzdata = self._cluster.zones.release
        node.group.replica.subscribe(self._applied)
        return node

    def _applied(self, changes):
        if (index := changes.state.log_index) <= self._applied_index:
            return
        self._applied_index = index
        self._sim.history.shard_applied(self, changes)
        self._cluster.stop_removed(changes.state)
        for engine in self.log.up.values():
            if not engine.is_serving:
                self._sim.world.after(self.log.delay(), engine.loop.arrive, engine.follow, index)

    def _restart(self, node_id):
        if not self.is_removed:
            super()._restart(node_id)
            self.catch_up(self.nodes[node_id])

    def _elect(self):
        if not (self.is_removed or self.leader):
            super()._elect()


class _Engine(SlowEngine):
    tzdata = ""

    def follow(self, index):
        while not self.is_serving and self.applied_index < index:
            self._apply_next()

    def peer_status(self):
        up = self._log.up
        return [
            replace(peer, fitness=Fitness(tzdata=up[peer.id].tzdata)) if peer.id in up else peer
            for peer in super().peer_status()
        ]

    async def transfer(self, target=None, *, timeout=5.0):
        await self.confirm_leadership(timeout=timeout)
        log = self._log
        if target in log.up and log.leader_id == self.node_id != target:
            log.depose(noticed_after=0.0)
            log.elect(target)
            for engine in log.up.values():
                log.announce(engine)
        return target


class _Node(nodes.Node):
    engine_type = _Engine


class _Host(host.Host):
    """A host that has a supervisor already, and starts a shard's processes without folders."""

    is_attached = True

    def __init__(self, sim, *args):
        super().__init__(*args)
        self._sim = sim
        self._founders = {}  # by shard

    async def check(self, shard):
        return ""

    async def inspect(self, shard_id):
        return host.HostState(True, False, self._founders.get(shard_id))

    async def _create(self, plan, *, rejoin):
        self._founders[plan.id] = plan.founders
        self._sim.later(0.01, self._sim.cluster.start_shard, plan.id, plan.port_offset)
