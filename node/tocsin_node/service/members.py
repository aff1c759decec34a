"""The ClusterService methods that list, add and remove members."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Protocol

from tocsin._transport.addresses import is_loopback
from tocsin.v1 import cluster_pb2
from tocsin_node.admission import RequestError, shown
from tocsin_node.config import ConfigError, parse_node
from tocsin_node.core.command import RecordAction, RequestKey
from tocsin_node.raft.options import Role
from tocsin_node.replica import Replica
from tocsin_node.security.certs import only_certificates
from tocsin_node.security.reloading import NodeCertificates
from tocsin_node.service.context import CallContext
from tocsin_node.service.run_logs import log_stores

_ROLES = {
    Role.FOLLOWER: cluster_pb2.NODE_ROLE_FOLLOWER,
    Role.CANDIDATE: cluster_pb2.NODE_ROLE_CANDIDATE,
    Role.LEADER: cluster_pb2.NODE_ROLE_LEADER,
}


class ShardHooks(Protocol):
    """The extra steps that member and leader calls take when the cluster has shards.

    Each method may raise RequestError.
    """

    def check_addition(self, node_id: str, addresses: Mapping[str, str]) -> None: ...

    async def check_removal(self, node_id: str, timeout_s: float) -> None: ...

    async def complete_removal(self, node_id: str, timeout_s: float) -> None:
        """Waits until the other shards have removed the node too."""

    async def add_progress(self, members: Iterable[cluster_pb2.Member], timeout_s: float) -> None:
        """Sets `join_progress` for the members that do not vote in every shard yet."""

    async def keep_leader(self, leader_id: str) -> None:
        """Stops the automatic balancing of shard leaders from undoing an operator's transfer."""


class MemberMethods:
    """The RPCs that list, add and remove members. `ClusterService` inherits them."""

    _replica: Replica
    certificates: NodeCertificates | None
    shards: ShardHooks | None = None

    async def ListEndpoints(  # noqa: N802
        self, request: cluster_pb2.ListEndpointsRequest, context: CallContext
    ) -> cluster_pb2.ListEndpointsResponse:
        members, ca = self._replica.engine.members, b""
        if request.full and self.certificates is not None:
            ca = only_certificates(self.certificates.current.pem.ca)
        return cluster_pb2.ListEndpointsResponse(
            api_addresses=members.addresses("api"),
            removed_ids=members.committed.removed,
            membership_index=members.configuration.index,
            ca_bundle=ca.decode(),
            web_urls=log_stores(self._replica) if request.full else None,
        )

    async def ListMembers(  # noqa: N802
        self, request: cluster_pb2.ListMembersRequest, context: CallContext
    ) -> cluster_pb2.ListMembersResponse:
        engine = self._replica.engine
        await engine.read_barrier(timeout=context.timeout_s())
        members = self._members(engine.leader_id)
        if self.shards is not None:
            await self.shards.add_progress(members, context.timeout_s())
        return cluster_pb2.ListMembersResponse(members=members)

    async def AddMember(  # noqa: N802
        self, request: cluster_pb2.AddMemberRequest, context: CallContext
    ) -> cluster_pb2.AddMemberResponse:
        self._require_auth()
        engine = self._replica.engine
        try:
            node = parse_node(request.node_id, request.addresses)
        except ConfigError as error:
            raise RequestError("INVALID_MEMBER", str(error)) from None
        if is_loopback(node.raft_address) != is_loopback(engine.members.own.address):
            raise RequestError(
                "INVALID_MEMBER",
                f"only one of {node.raft_address} and the leader's {engine.members.own.address} is"
                " a loopback address, which other hosts cannot reach",
            )
        if self.shards is not None:
            self.shards.check_addition(node.id, node.advertised)
        record = self._recorder(f"{node.id} {node.raft_address}", context)
        await engine.membership.add(
            node.id, node.advertised, timeout=context.timeout_s(), record=record
        )
        return cluster_pb2.AddMemberResponse()

    async def RemoveMember(  # noqa: N802
        self, request: cluster_pb2.RemoveMemberRequest, context: CallContext
    ) -> cluster_pb2.RemoveMemberResponse:
        self._require_auth()
        engine, node_id = self._replica.engine, request.node_id
        if node_id not in (*engine.members, *engine.members.configuration.removed):
            raise RequestError("MEMBER_NOT_FOUND", f"there is no node {shown(node_id)}")
        if self.shards is not None:
            await self.shards.check_removal(node_id, context.timeout_s())
        await engine.membership.remove(
            node_id, timeout=context.timeout_s(), record=self._recorder(node_id, context)
        )
        if self.shards is not None:
            await self.shards.complete_removal(node_id, context.timeout_s())
        return cluster_pb2.RemoveMemberResponse()

    def _require_auth(self) -> None:
        if not self._replica.config.has_access_control:
            raise RequestError(
                "MEMBERSHIP_FIXED",
                "changing members needs auth: in the cluster file; see tocsin cluster init --from",
            )

    def _recorder(self, target: str, context: CallContext) -> Callable[[], Awaitable[object]]:
        """Returns a function that records the call in the access log."""
        action = RecordAction(RequestKey("", b"", actor=context.actor()), target)
        return lambda: self._replica.execute(action, timeout=context.timeout_s(), reserved=True)

    def _members(self, leader_id: str | None) -> list[cluster_pb2.Member]:
        engine = self._replica.engine
        members, peers = engine.members, {peer.id: peer for peer in engine.peer_status()}
        found, stores = [], log_stores(self._replica)
        for node_id in members:
            proto = cluster_pb2.Member(
                id=node_id,
                raft_address=members[node_id].address,
                api_address=members.addresses("api")[node_id],
                learner=node_id not in members.voters,
                web_url=stores.get(node_id, ""),
            )
            found.append(proto)
            if (skew_ms := self._replica.clock.skew_ms(node_id)) is not None:
                proto.clock_skew.FromMilliseconds(skew_ms)
            peer = peers.get(node_id)
            fitness = engine.fitness() if peer is None else peer.fitness
            if fitness is not None:
                proto.tzdata_version = fitness.tzdata
                proto.unfit_reasons.extend(fitness.reasons)
            if peer is None:
                proto.role = _ROLES[engine.role]
                proto.reachable = True
                proto.match_index = engine.last_index if engine.role is Role.LEADER else 0
                continue
            proto.role = _ROLES[Role.LEADER if node_id == leader_id else Role.FOLLOWER]
            proto.reachable = peer.reachable
            proto.replication_fault = peer.replication_fault
            proto.match_index = peer.match_index or 0
            proto.join_progress = peer.join_progress
        return found
