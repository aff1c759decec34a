"""Decides whether a node is fit to lead, by its clock and its tzdata, and raises related alarms.

Other modules act on the result. The Raft layer uses it in elections and leadership transfers, and
the ticker skips jobs that an outdated time zone database cannot plan.
"""

from collections.abc import Sequence

from tocsin_node.core.model import release_order
from tocsin_node.replica import Replica
from tocsin_node.schedule import ZoneDatabase, installed_zones

CLOCK_OFF = "its wall clock disagrees with the majority of nodes"
ALONE = "no other node is fit to lead, so it remains leader"
CLOCKS_JUMPED = (
    "the wall clocks have jumped forward by a day or more, and cluster time has not followed; jobs"
    " continue on the earlier date until you correct the clocks, or confirm the new date with"
    " tocsin cluster clock trust NODE"
)


class NodeFitness:
    """Implements the Raft layer's `NodeClock`, and supplies the clock and tzdata alarms."""

    def __init__(
        self,
        replica: Replica,
        node_id: str,
        *,
        tzdata: str | None = None,
        zones: ZoneDatabase | None = None,
    ) -> None:
        self._replica = replica
        self._node_id = node_id
        self.zones = zones or installed_zones()  # this node's time zone database
        self._tzdata = self.zones.release if tzdata is None else tzdata
        replica.alarms.add("clock", self._clock_alarms, leader_only=True)
        replica.alarms.add("fitness", self._fitness_alarms)
        replica.alarms.add("tzdata", self._zone_alarms, leader_only=True)
        replica.alarms.add("replication", self._replication_alarms)

    @property
    def tzdata(self) -> str:
        """Release of this node's time zone database."""
        return self._tzdata

    @property
    def may_plan_zones(self) -> bool:
        """Whether this node's tzdata is at least as new as the one that the cluster plans with."""
        # This runs for each due job, so test the usual case, equal releases, first.
        return self._tzdata == self._replica.state.tzdata or not self._is_old(self._tzdata)

    # For the Raft layer.

    def elapsed_ms(self) -> int:
        return self._replica.clock.elapsed_ms()

    def wall_ms(self) -> int:
        return self._replica.clock.wall_ms()

    def heartbeat_ms(self) -> int | None:
        return self._replica.clock.heartbeat_ms()

    def heard(self, cluster_ms: int) -> None:
        self._replica.clock.heard(cluster_ms)

    def estimate_ms(self) -> int | None:
        return self._replica.clock.estimate_ms()

    def inherit(self, cluster_ms: int) -> None:
        self._replica.clock.inherit(cluster_ms)

    def measured(self, node_id: str, *, wall_ms: int, round_trip_ms: int) -> None:
        self._replica.clock.measured(node_id, wall_ms=wall_ms, round_trip_ms=round_trip_ms)

    def unfit(self) -> Sequence[str]:
        doubt = self.doubts(self._node_id, wall_ms=None, tzdata=self._tzdata)
        failing = self._replica.failing.items()
        parts = tuple(f"its {name} failed at entry {index}" for name, index in failing)
        if self._replica.state.access.enabled and self._replica.config.auth is None:
            parts += ("its cluster file has no auth section",)
        return (doubt, *parts) if doubt else parts

    def doubts(self, node_id: str, *, wall_ms: int | None, tzdata: str) -> str:
        if self._is_old(tzdata):
            return f"its tzdata {tzdata} is older than the cluster's {self._replica.state.tzdata}"
        if self._replica.clock.is_outlier(node_id, claims_ms=wall_ms):
            return CLOCK_OFF
        return ""

    # For operators.

    def alarms(self, *, leads: bool) -> list[str]:
        """All active alarms of this node."""
        return self._replica.alarms.active(leads=leads)

    def _clock_alarms(self) -> list[str]:
        clock = self._replica.clock
        skew_s = clock.max_skew_ms / 1_000
        majority, ahead_ms = clock.majority(), clock.ahead_ms()
        if clock.awaits_confirmation:
            return [CLOCKS_JUMPED]
        if not clock.is_known:
            return [
                f"cluster time is not known: no majority of wall clocks agrees within {skew_s:g} s,"
                " and no previous leader's time is available; no job fires until the clocks agree"
                " or you run tocsin cluster clock trust NODE"
            ]
        if majority is None:
            return [
                f"no majority of wall clocks agrees within {skew_s:g} s; cluster time follows"
                " the leader's monotonic clock without correction"
            ]
        if ahead_ms > clock.max_skew_ms:
            return [
                f"cluster time is over {skew_s:g} s ahead of the majority's wall clocks and"
                " is paused until they catch up"
            ]
        return []

    def _zone_alarms(self) -> list[str]:
        """An alarm if every node has a newer tzdata than the one that the cluster plans with."""
        releases = [release for _, release, _ in self.releases()]
        planned = self._replica.state.tzdata
        if any(release_order(release) <= release_order(planned) for release in releases):
            return []
        return [
            f"every node has tzdata {min(releases, key=release_order)}, and the cluster plans with"
            f" {planned}: see tocsin cluster tzdata plan, then tocsin cluster tzdata apply"
        ]

    def releases(self) -> list[tuple[str, str, bool]]:
        """Each member's id, its tzdata release, and whether it is reachable.

        The release is empty if the member has not reported it recently.
        """
        peers = {peer.id: peer for peer in self._replica.engine.peer_status()}
        found: list[tuple[str, str, bool]] = []
        for node_id in self._replica.engine.members:
            peer = peers.get(node_id)
            if node_id == self._node_id or peer is None:
                found.append((node_id, self._tzdata, True))
            else:
                release = "" if peer.fitness is None else peer.fitness.tzdata
                found.append((node_id, release, peer.reachable))
        return found

    def _fitness_alarms(self) -> list[str]:
        engine = self._replica.engine
        own = engine.fitness().reasons
        reasons = {self._node_id: own}
        if engine.is_serving:
            reasons |= {
                peer.id: peer.fitness.reasons
                for peer in engine.peer_status()
                if peer.fitness is not None
            }
        alarms = [f"node {node_id}: {reason}" for node_id in reasons for reason in reasons[node_id]]
        if engine.is_serving and own and not engine.members.alone:
            alarms.append(f"node {self._node_id} should not lead: {ALONE}")
        return alarms

    def _replication_alarms(self) -> list[str]:
        return [
            f"node {peer.id} is not replicating: {peer.replication_fault}"
            for peer in self._replica.engine.peer_status()
            if peer.replication_fault
        ]

    def _is_old(self, tzdata: str) -> bool:
        return release_order(tzdata) < release_order(self._replica.state.tzdata)
