"""Relays a bidirectional stream to the leader, for a caller that can reach only this node.

Frames pass as bytes, one at a time in each direction, so flow control reaches from end to end. The
relay acknowledges nothing: a lease is renewed, or a report accepted, only by the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterable, Awaitable, Callable
from typing import Any

import grpc

from tocsin_node.admission import RequestError
from tocsin_node.api.forwarder import Forwarder, forwarding_error
from tocsin_node.api.metadata import forwarded_metadata
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method, Route
from tocsin_node.service.routing import ConnectionLost, LeaderStatus, LeaderUnreachable, Router
from tocsin_node.service.terms import TermWatch

RELAYS_MAX = 10_000


class Relay:
    """The streams that one node relays. Each ends with the term in which it began."""

    def __init__(self, leadership: LeaderStatus, router: Router, forwarder: Forwarder) -> None:
        self.count = 0
        self._node_id = leadership.node_id
        self._router = router
        self._forwarder = forwarder
        self._terms = TermWatch(leadership)
        self._closed = False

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
        if not context.relay or context.forwarded or method.route is not Route.LEADER_STREAM:
            return False
        leader = self._router.leader()
        if leader is None or leader[0] == self._node_id or self._closed:
            return False
        if self.count >= RELAYS_MAX:
            raise RequestError(
                "OVERLOADED", f"this node is at its limit of {RELAYS_MAX} relayed streams"
            )
        leader_id, address = leader
        self.count += 1
        try:
            async with self._terms.until_change():
                channel = await self._forwarder.connect(address, context)
                stub: Any = channel.stream_stream(method.path, bytes, bytes)
                upstream = stub(metadata=forwarded_metadata(context, self._node_id))
                await _copy(frames, upstream, write)
        except LeaderUnreachable as error:
            raise RequestError(
                "NO_LEADER",
                f"node {self._node_id} cannot reach leader {leader_id}; nothing was sent",
            ) from error
        except (ConnectionLost, TimeoutError) as error:
            raise RequestError(
                "OUTCOME_UNKNOWN",
                f"node {self._node_id} stopped relaying to {leader_id}; "
                "send unacknowledged messages again on a new stream",
            ) from error
        finally:
            self.count -= 1
        return True

    def close(self) -> None:
        """Ends all relayed streams, which would otherwise delay shutdown."""
        self._closed = True
        self._terms.interrupt()


async def _copy(
    frames: AsyncIterable[bytes], upstream: Any, write: Callable[[bytes], Awaitable[None]]
) -> None:
    """Copies both directions until the leader ends the stream."""
    sending = spawn(
        _send(frames, upstream), "relaying a stream to the leader", expected=(grpc.aio.BaseError,)
    )
    try:
        while (frame := await upstream.read()) is not grpc.aio.EOF:
            await write(frame)
    except grpc.aio.AioRpcError as error:
        raise forwarding_error(error) from error
    except grpc.aio.InternalError as error:  # the caller disconnected during a write
        raise ConnectionLost from error
    finally:
        upstream.cancel()
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)


async def _send(frames: AsyncIterable[bytes], upstream: Any) -> None:
    # If the leader has ended the stream, the reading side reports why.
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        async for frame in frames:
            await upstream.write(frame)
        await upstream.done_writing()
