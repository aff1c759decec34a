"""Warns about the workers that the next leader could not call, because they have no standby there.

Only the leader knows how many workers there are. Its followers report how many standbys they hold.
"""

from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.replica import Replica

TOLERATED = 0.02  # Workers that have just started have no standbys yet.
COUNT_CACHED_MS = 1_000

_TURN_ON = (
    "if they use a load balancer, allow {connections} connections there for each worker and shard, "
    "set workers.proxy_standbys: true in every node's cluster file, "
    "and restart the nodes one at a time"
)
_CHECK_ROUTE = (
    "if this lasts, check that workers run without TOCSIN_PROXY_CONNECTIONS, and "
    "that any load balancer reaches every node, has no affinity by client address, and allows "
    "{connections} connections for each worker and shard"
)
_SEARCH_CONNECTIONS = 2  # with which a worker looks for a leader


class UncoveredWorkers:
    def __init__(self, replica: Replica, dispatcher: Dispatcher) -> None:
        self._replica = replica
        self._dispatcher = dispatcher
        self._count = 0
        self._count_until_ms = 0

    def warnings(self) -> list[str]:
        """Names the follower with the fewest standbys, and the remedy after a semicolon."""
        held = self._standbys_by_follower()
        if not held or not self._dispatcher.paces.is_fleet_large():
            return []
        node_id = min(held, key=held.__getitem__)
        count = self._count_workers()
        missing = count - held[node_id]
        if missing <= TOLERATED * count:
            return []
        remedy = _CHECK_ROUTE if self._replica.config.workers.proxy_standbys else _TURN_ON
        connections = len(self._replica.engine.members.voters) + _SEARCH_CONNECTIONS
        problem = (
            f"{missing / count:.0%} of the workers ({missing} of {count}) have no standby on "
            f"{node_id}, so their runs would start late after a failover"
        )
        return [f"{problem}; {remedy.format(connections=connections)}"]

    def _standbys_by_follower(self) -> dict[str, int]:
        engine = self._replica.engine
        voters = [peer for peer in engine.peer_status() if peer.id in engine.members.voters]
        return {
            peer.id: peer.fitness.standbys for peer in voters if peer.reachable and peer.fitness
        }

    def _count_workers(self) -> int:
        """The workers that have jobs in this shard, and would wait for a turn unless called."""
        now_ms = self._replica.clock.elapsed_ms()
        if now_ms >= self._count_until_ms:
            is_unused = self._dispatcher.paces.is_unused
            sessions = self._dispatcher.sessions
            self._count = sum(each.reads_pace and not is_unused(each) for each in sessions)
            self._count_until_ms = now_ms + COUNT_CACHED_MS
        return self._count
