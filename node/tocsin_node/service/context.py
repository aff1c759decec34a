"""What a service knows about the call it is handling, independent of the transport."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from google.protobuf.message import Message

from tocsin_node.core.access import Actor
from tocsin_node.core.command import RequestKey
from tocsin_node.core.model import namespace_of
from tocsin_node.service.access.caller import ANONYMOUS, NOBODY, Caller

MESSAGE_BYTES_MAX = 4 * 1024 * 1024
CALL_TIMEOUT_S = 10.0  # for calls without a deadline
RESPONSE_MARGIN_S = 0.1


class LeaseClaim(NamedTuple):
    """The lease that a caller claims to hold. Nothing has checked that yet."""

    run: str
    token: int

    @property
    def namespace(self) -> str:
        return namespace_of(self.run)


@dataclass(slots=True)
class CallContext:
    """One call or stream. The transport creates it; routing and the handler read it.

    Attributes:
        time_remaining: returns the seconds until the caller's deadline, or None if it has none.
        write: sends one response on a bidirectional stream.
        request_time_ms: when the caller first sent the request, by its own clock; 0 if unknown.
        cluster_id: the cluster the caller expects to reach, if it named one.
        forwarded: the call must not be forwarded again. Any caller can set this.
        relay: the caller cannot reach the leader, and asks this node to relay the stream.
        shard: the shard that the caller named, if any. That shard alone must answer the call.
        is_part: the request is one shard's part of a batch that was split between shards. The shard
            rejects the part if the whole batch may have been applied under the same request id,
            before the cluster had shards; see shards/spanning/unsplit.py.
        shard_aware: the caller understands the errors that only a cluster with shards returns.
        team_aware: the caller knows that a bare job name can mean its credential's namespace.
        allow_partial: a read that spans shards may leave out those that cannot answer.
        missing: the shards that such a read left out.
        owner: the shard that answered a call for one namespace; set by routing.
        authorization: the header that holds the caller's token. Never log it.
        peer: returns the caller's network address, without the port.
        caller, action: who is calling which method; set during authentication.
        check_access: for a stream, raises RequestError if the token is no longer valid or its roles
            have changed. Such a stream is ended anyway, but up to a second later.
        namespace: the namespace that the request names, if it names exactly one.
        accepted_ms: if the call repeats a request to cancel or retry runs by filter, the earliest
            cluster time at which any shard accepted that request; otherwise 0.
        lease: the lease of the handler that calls. Authentication drops it unless it can add a
            right; see service/access/handlers.py.
        elapsed_s: returns how long ago the caller sent this try, or less; see tocsin/_call_time.py.
            It is None unless the caller has stated its timeout.
    """

    time_remaining: Callable[[], float | None]
    write: Callable[[Message], Awaitable[None]]
    request_time_ms: int = 0
    cluster_id: str | None = None
    forwarded: bool = False
    relay: bool = False
    shard_aware: bool = False
    team_aware: bool = False
    allow_partial: bool = False
    missing: Sequence[int] = ()
    owner: int | None = None
    authorization: str = field(default="", repr=False)
    peer: Callable[[], str] = str
    caller: Caller = NOBODY
    action: str = ""
    check_access: Callable[[], None] = lambda: None
    namespace: str = ""
    shard: int | None = None
    accepted_ms: int = 0
    is_part: bool = False
    lease: LeaseClaim | None = None
    elapsed_s: Callable[[], float] | None = None

    def actor(self) -> Actor:
        caller = self.caller
        return Actor(caller.name, caller.token_id, self.action, caller.is_root_token)

    def request_key(
        self, request_id: str, digest: bytes, now_ms: int, namespace: str = ""
    ) -> RequestKey:
        """Builds the key by which a repeat of this write is recognized.

        The request id is stored under the namespace or principal, not the access token. So a repeat
        is still recognized after the caller's token has been replaced.
        """
        sent_ms = min(self.request_time_ms, now_ms)  # the caller's clock may be ahead
        if self.caller is ANONYMOUS:
            return RequestKey(request_id, digest, sent_ms)
        scope = namespace or self.namespace or f"@{self.caller.party}"
        return RequestKey(request_id, digest, sent_ms, scope, self.actor())

    def timeout_s(self) -> float:
        """The time left, less a margin so that an error reaches the caller before its deadline."""
        remaining = self.time_remaining()
        left = CALL_TIMEOUT_S if remaining is None else max(float(remaining), 0.001)
        return left - min(RESPONSE_MARGIN_S, left / 10)
