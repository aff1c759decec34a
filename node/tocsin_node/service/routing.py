"""Decides whether this node serves a call, forwards it to the leader, or rejects it.

Every call and stream passes `Router.admit` before its request is decoded. A unary call then passes
`Router.route`:

    any node may answer, or this node leads and is ready ------> the handler
    this node is elected but not ready yet --------------------> LEADER_NOT_READY
    no leader is known ----------------------------------------> NO_LEADER
    the call was already forwarded ----------------------------> NOT_LEADER
    otherwise -------------------------------------------------> the leader's response, unchanged

Streams are not forwarded here. A stream's handler sends the caller to the leader, unless the caller
asks this node to relay the stream (api/relay.py). `LeaderStatus` may be out of date. That is safe,
because Raft rejects a deposed leader's work.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol

from google.protobuf.message import Message

from tocsin._newer_fields import newest_field
from tocsin_node.admission import RequestError, shown
from tocsin_node.core.command import SCHEMA
from tocsin_node.raft.errors import NotLeader
from tocsin_node.service import newer_fields, status
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Effect, Method

UnaryHandler = Callable[[Any, CallContext], Awaitable[Message]]
# Sends a request to an API address and returns the serialized response.
Forward = Callable[[str, Method, Message, CallContext], Awaitable[bytes]]


class LeaderUnreachable(Exception):
    """The forwarder could not connect, so the request was not sent."""


class ConnectionLost(Exception):
    """The forwarder lost its connection after the request may have been sent."""


class LeaderStatus(Protocol):
    """What a node believes about leadership."""

    @property
    def node_id(self) -> str: ...

    @property
    def serves(self) -> bool:
        """Whether this node is the leader and is ready for calls.

        It is ready once it has committed an entry in its term and runs the leader loops.
        """

    @property
    def leads(self) -> bool:
        """Whether this node is the elected leader, even if it is not ready for calls yet."""

    @property
    def leader_id(self) -> str | None:
        """The leader's id, or None if unknown. A deposed leader never returns its own id."""

    @property
    def term(self) -> int: ...


class Router:
    """Routes the calls that one node receives.

    Args:
        addresses: API addresses by node id.
        cluster_id: this node's cluster; calls meant for another cluster are rejected.
        schema: the cluster's schema, as this node knows it.
        held: explains that a schema is unavailable because of a hold.
        is_behind: whether this node has yet to apply entries that the leader has committed.
    """

    def __init__(
        self,
        leadership: LeaderStatus,
        addresses: Mapping[str, str],
        forward: Forward,
        *,
        cluster_id: str = "",
        schema: Callable[[], int] = lambda: SCHEMA,
        held: newer_fields.HoldRejection = lambda schema: None,
        is_behind: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_behind = is_behind
        self._schema = schema
        self._held = held
        self._leadership = leadership
        self._addresses = addresses
        self._forward = forward
        self._cluster_id = cluster_id

    def admit(self, context: CallContext) -> None:
        """Raises RequestError if the call's metadata alone is reason to reject it."""
        if (left_s := context.time_remaining()) is not None and left_s <= 0:
            raise status.expired("it arrived after its deadline")
        if self._cluster_id and context.cluster_id not in (None, self._cluster_id):
            raise RequestError(
                "CLUSTER_ID_MISMATCH",
                f"this node belongs to cluster {self._cluster_id}, not "
                f"{shown(context.cluster_id)}; check the addresses in the cluster file",
                detail={"cluster_id": self._cluster_id},
            )

    async def route(
        self, method: Method, handler: UnaryHandler, request: Message, context: CallContext
    ) -> Message | bytes:
        """Returns the handler's response, or the leader's response still serialized."""
        if method.is_local(request):
            return await handler(request, context)
        if self._leadership.serves:
            try:
                return await handler(request, context)
            except NotLeader:
                # This node lost leadership before it logged anything for the request, so the
                # request can safely be forwarded to the new leader.
                if context.forwarded or self._leadership.leads or self._other_leader() is None:
                    raise
        if self._leadership.leads:
            raise RequestError(
                "LEADER_NOT_READY",
                f"node {self._leadership.node_id} was just elected and is not ready yet; retry",
                detail={"term": str(self._leadership.term)},
            )
        leader_id = self._other_leader()
        if leader_id is None:
            raise RequestError(
                "NO_LEADER",
                f"node {self._leadership.node_id} has no leader: an election is in progress, or "
                "fewer than a majority of the nodes can reach each other",
                detail={"term": str(self._leadership.term)},
            )
        if context.forwarded:
            raise NotLeader(leader_id, self._leadership.term)
        if self._is_behind() and newest_field(request, self._schema()) is not None:
            # One of those entries may raise the schema, so a refusal must not be final.
            raise RequestError(
                "NO_LEADER",
                f"node {self._leadership.node_id} is catching up with leader {leader_id}; "
                "nothing was sent",
                detail={"term": str(self._leadership.term)},
            )
        newer_fields.refuse(request, self._schema(), self._held)
        try:
            return await self._forward(self._addresses[leader_id], method, request, context)
        except LeaderUnreachable as error:
            raise RequestError(
                "NO_LEADER",
                f"node {self._leadership.node_id} cannot reach leader {leader_id}; "
                "nothing was sent",
                detail={"term": str(self._leadership.term)},
            ) from error
        except ConnectionLost as error:
            raise interrupted(method, request, leader_id) from error

    @property
    def term(self) -> int:
        return self._leadership.term

    def leader(self) -> tuple[str, str] | None:
        """The id and API address of the leader, if one is known."""
        leader_id = self._leadership.leader_id
        if leader_id is None or leader_id not in self._addresses:
            return None
        return leader_id, self._addresses[leader_id]

    def error_for(self, error: Exception, method: Method, request: object) -> RequestError:
        """Converts any exception from a call into the error that the caller receives."""
        refusal = status.refusal_of(error, request_id=getattr(request, "request_id", ""))
        if refusal is None:
            return status.internal(error, method=method.path)
        if refusal.reason == "NOT_LEADER":
            leader_id = refusal.detail.get("leader_id", "")
            address = self._addresses.get(leader_id, "")
            detail = {**refusal.detail, "leader_address": address}
            return RequestError(refusal.reason, refusal.message, detail=detail)
        return refusal

    def _other_leader(self) -> str | None:
        """The leader to forward to, if it is known, has an address and is not this node."""
        leader_id = self._leadership.leader_id
        if leader_id == self._leadership.node_id or leader_id not in self._addresses:
            return None
        return leader_id


def interrupted(method: Method, request: Message, leader_id: str) -> RequestError:
    lost = f"lost the connection to leader {leader_id}"
    if method.effect is Effect.READ:
        return RequestError("NO_LEADER", f"{lost}; retry")
    return RequestError(
        "OUTCOME_UNKNOWN",
        f"{lost}: the request may have taken effect; retry with the same request id",
        detail={"request_id": getattr(request, "request_id", "")},
    )
