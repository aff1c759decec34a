"""Relays a bidirectional stream to the leader, for a caller that can reach only this node.

A stream for another shard is always relayed, to a process of that shard, which may relay it again.

Frames pass as bytes, one at a time in each direction, so flow control reaches from end to end. The
relay acknowledges nothing: a lease is renewed, or a report accepted, only by the leader.

Relayed sessions need no handshake with the leader, so its limit on handshakes misses them. A crowd
would fill its queue of unread calls until every call expired there. So only a few open at once.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError
from tocsin_node.api.forwarder import CONNECT_TIMEOUT_S, Forwarder, forwarding_error
from tocsin_node.api.metadata import RELAY_KEY, caller_metadata, forwarded_metadata
from tocsin_node.core import shares
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import SharedSlice
from tocsin_node.runtime.tasks import cancel_and_wait, spawn
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method, Route, Scope
from tocsin_node.service.node_limit import NodeLimit, holder
from tocsin_node.service.routing import ConnectionLost, LeaderStatus, LeaderUnreachable, Router
from tocsin_node.service.terms import TermWatch
from tocsin_node.service.workers.stream import HELLO_WITHIN_S
from tocsin_node.shards.routing.routing import Routing

RELAYS_MAX = 10_000
OPENING_MAX = 16  # relayed sessions that the leader has not yet accepted
REQUEUE_S = 1.0


class Relay:
    """The streams that one node relays. One to its leader ends with the term."""

    def __init__(
        self,
        replica: Replica,
        leadership: LeaderStatus,
        router: Router,
        forwarder: Forwarder,
        shards: Routing | None = None,
    ) -> None:
        self._shards = shards
        self._limit = NodeLimit(replica, shares.RELAYED_STREAMS, RELAYS_MAX)
        self._node_id = leadership.node_id
        self._router = router
        self._forwarder = forwarder
        self._terms = TermWatch(leadership)
        self._opening = asyncio.Semaphore(OPENING_MAX)
        self._endings = SharedSlice(replica.clock)
        self._closed = False

    @property
    def count(self) -> int:
        return self._limit.total

    async def serve(
        self,
        method: Method,
        frames: AsyncIterable[bytes],
        write: Callable[[bytes], Awaitable[None]],
        context: CallContext,
    ) -> bool:
        """Relays the stream to its end. Returns False if this node's handler must serve it instead.

        Raises:
            RequestError, ForwardedError.
        """
        if (
            self._shards is not None
            and (shard := self._shards.elsewhere(method, context)) is not None
        ):
            with self._place(method, context):
                await _to_shard(self._shards, shard, method, frames, write=write, context=context)
            return True
        if not context.relay or context.forwarded or method.route is not Route.LEADER_STREAM:
            return False
        leader = self._router.leader()
        if leader is None or leader[0] == self._node_id or self._closed:
            return False
        with self._limit.hold(holder(context.caller)):
            await self._to_leader(leader, method, frames, write, context)
        return True

    def _place(
        self, method: Method, context: CallContext
    ) -> contextlib.AbstractContextManager[None]:
        """A standby needs none, because it counts against the limits of the process it reaches."""
        if method.scope is Scope.PROCESS:
            return contextlib.nullcontext()
        return self._limit.hold(holder(context.caller))

    async def _to_leader(
        self,
        leader: tuple[str, str],
        method: Method,
        frames: AsyncIterable[bytes],
        write: Callable[[bytes], Awaitable[None]],
        context: CallContext,
    ) -> None:
        leader_id, address = leader
        try:
            async with self._terms.until_change():
                channel = await self._forwarder.connect(address, context)
                stub: Any = channel.stream_stream(method.path, bytes, bytes)
                with contextlib.ExitStack() as turn:
                    if method.name == "WorkerService/Session":
                        frames = await self._take_turn(aiter(frames), turn)
                    upstream = stub(metadata=forwarded_metadata(context, self._node_id))
                    await _copy(frames, upstream, write, on_accepted=turn.close)
        except LeaderUnreachable as error:
            raise RequestError(
                "NO_LEADER",
                f"node {self._node_id} cannot reach leader {leader_id}; nothing was sent",
            ) from error
        except (ConnectionLost, TimeoutError) as error:
            await self._endings.admit()  # A broken connection ends all its streams at once.
            raise RequestError(
                "OUTCOME_UNKNOWN",
                f"node {self._node_id} stopped relaying to {leader_id}; "
                "send unacknowledged messages again on a new stream",
            ) from error

    async def _take_turn(
        self, frames: AsyncIterator[bytes], turn: contextlib.ExitStack
    ) -> AsyncIterator[bytes]:
        """Waits until a session may open, unless its worker holds leases. Returns its frames."""
        if self._opening.locked():
            async with asyncio.timeout(HELLO_WITHIN_S):
                first = await anext(frames, b"")
            frames = _prepend(first, frames)
            with contextlib.suppress(DecodeError):  # The leader reports it.
                if worker_pb2.SessionRequest.FromString(first).hello.held:
                    return frames
        while True:
            # In strict order, each turn would go to a worker that is about to give up.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REQUEUE_S):
                    await self._opening.acquire()
                turn.callback(self._opening.release)
                return frames

    def close(self) -> None:
        """Ends all relayed streams, which would otherwise delay shutdown."""
        self._closed = True
        self._terms.interrupt()


async def _to_shard(
    shards: Routing,
    shard: int,
    method: Method,
    frames: AsyncIterable[bytes],
    *,
    write: Callable[[bytes], Awaitable[None]],
    context: CallContext,
) -> None:
    metadata = (*caller_metadata(context, context.shard), (RELAY_KEY, "1"))
    async with shards.until_closed():
        timeout_s = min(CONNECT_TIMEOUT_S, context.timeout_s())
        channel = await shards.peers.connect(shard, timeout_s, method)
        stub: Any = channel.stream_stream(method.path, bytes, bytes)
        try:
            await _copy(frames, stub(metadata=metadata), write)
        except ConnectionLost as error:
            raise RequestError(
                "OUTCOME_UNKNOWN",
                f"lost the connection to shard {shard}; "
                "send unacknowledged messages again on a new stream",
                detail={"shard": str(shard)},
            ) from error


async def _prepend(first: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for frame in rest:
        yield frame


async def _copy(
    frames: AsyncIterable[bytes],
    upstream: Any,
    write: Callable[[bytes], Awaitable[None]],
    on_accepted: Callable[[], None] = lambda: None,
) -> None:
    """Copies both directions until the leader ends the stream."""
    sending = spawn(
        _send(frames, upstream), "relaying a stream to the leader", expected=(grpc.aio.BaseError,)
    )
    try:
        await upstream.initial_metadata()
        on_accepted()
        while (frame := await upstream.read()) is not grpc.aio.EOF:
            await write(frame)
    except grpc.aio.AioRpcError as error:
        raise forwarding_error(error) from error
    except grpc.aio.InternalError as error:  # the caller disconnected during a write
        raise ConnectionLost from error
    finally:
        upstream.cancel()
        await cancel_and_wait(sending)


async def _send(frames: AsyncIterable[bytes], upstream: Any) -> None:
    # If the leader has ended the stream, the reading side reports why.
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        async for frame in frames:
            await upstream.write(frame)
        await upstream.done_writing()
