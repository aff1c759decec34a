"""Nodes that keep real cluster time, from wall clocks that a test can set."""

from unittest import mock

from tests.scheduler_sim import nodes
from tests.scheduler_sim.process import Host
from tocsin_node.clock import ClusterClock

PING_INTERVAL = 0.25
MAX_SKEW_MS = 200  # A second would hide most waits of a history.


class WrongHost(Host):
    error_ms = 0

    def wall_ms(self):
        return super().wall_ms() + self.error_ms


class WithClocks:
    """For a cluster. It stands in for the clock pings and heartbeats of the Raft layer."""

    def __init__(self, sim):
        self.hosts = {node_id: WrongHost(sim.world) for node_id in sim.config.node_ids}
        super().__init__(sim)
        self._ping()

    def _build(self, node_id):
        host = self.hosts[node_id]
        clock = ClusterClock(host, node_id=node_id, members=3, max_skew_ms=MAX_SKEW_MS)
        with mock.patch.object(nodes, "SharedClock", return_value=clock):
            return super()._build(node_id)

    def _ping(self):
        self.exchange_times()
        self._sim.world.after(PING_INTERVAL, self._ping)

    def exchange_times(self):
        awake = [node for node in self.nodes.values() if not node.loop.frozen]
        for node in awake:
            clock = node.group.replica.clock
            for peer in awake:
                if peer is node:
                    continue
                theirs = peer.group.replica.clock
                clock.measured(peer.id, wall_ms=self.hosts[peer.id].wall_ms(), round_trip_ms=0)
                if time_ms := theirs.estimate_ms():
                    clock.inherit(time_ms)
                if peer is self.leader and (time_ms := theirs.heartbeat_ms()):
                    clock.heard(time_ms)
