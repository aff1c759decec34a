"""Forwards unary calls to the leader over gRPC."""

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from tocsin._transport.channel import open_channel
from tocsin_node.api.metadata import (
    DETAILS_KEY,
    forwarded_metadata,
    onward_timeout,
)
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.service.routing import ConnectionLost, LeaderStatus, LeaderUnreachable
from tocsin_node.service.terms import TermWatch

CONNECT_TIMEOUT_S = 2.0
# After its term, a leader that is still alive gets this long to answer the calls that it holds.
TERM_GRACE_S = 0.2
_TRANSFER = "ClusterService/TransferLeadership"  # succeeds by ending the term


class ForwardedError(Exception):
    """The leader's error for a forwarded call, which the caller receives unchanged."""

    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        super().__init__(error)
        self.error = error


class Forwarder:
    """Keeps one channel to each node that it has forwarded to.

    Args:
        dial: creates a channel to an address; by default over the network.
    """

    def __init__(
        self, leadership: LeaderStatus, dial: Callable[[str], grpc.aio.Channel] | None = None
    ) -> None:
        self._node_id = leadership.node_id
        self._terms = TermWatch(leadership)
        self._dial = dial
        self._ca: bytes | None = None
        self._channels: dict[str, grpc.aio.Channel] = {}

    def trust(self, ca: bytes) -> None:
        """Uses TLS with this CA bundle from now on. Calls in progress keep their channels."""
        if ca != self._ca:
            self._ca = ca
            self._channels.clear()

    def channel(self, address: str) -> grpc.aio.Channel:
        """The channel to another node's API."""
        if address not in self._channels:
            dial = self._dial
            self._channels[address] = dial(address) if dial else open_channel(address, self._ca)
        return self._channels[address]

    def skip_backoff(self, address: str) -> None:
        """Drops a channel that failed to connect, and would refuse calls for up to two seconds."""
        if self.channel(address).get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            del self._channels[address]

    async def connect(self, address: str, context: CallContext) -> grpc.aio.Channel:
        """A connected channel to the leader. Raises LeaderUnreachable."""
        channel = self.channel(address)
        if not await _is_connected(channel, min(CONNECT_TIMEOUT_S, context.timeout_s() / 2)):
            raise LeaderUnreachable
        return channel

    async def forward(
        self, address: str, method: Method, request: Message, context: CallContext
    ) -> bytes:
        """Sends the request once, within the caller's deadline; returns the serialized response.

        The call ends with the term, because a leader whose host is lost never resets it.

        Raises:
            LeaderUnreachable, ConnectionLost, ForwardedError.
        """
        grace_s = context.timeout_s() if method.name == _TRANSFER else TERM_GRACE_S
        metadata = forwarded_metadata(context, self._node_id)
        channel = None
        try:
            async with self._terms.until_change(grace_s):
                channel = await self.connect(address, context)
                call: Any = channel.unary_unary(method.path, request_serializer=serialize)
                timeout_s = context.timeout_s()
                metadata += onward_timeout(context, timeout_s)
                response: bytes = await call(request, timeout=timeout_s, metadata=metadata)
        except TimeoutError:
            raise (LeaderUnreachable if channel is None else ConnectionLost) from None
        except grpc.aio.AioRpcError as error:
            raise forwarding_error(error) from error
        return response

    async def close(self) -> None:
        """Closes the connections to other nodes."""
        channels = list(self._channels.values())
        self._channels.clear()
        for channel in channels:
            await channel.close()


def forwarding_error(error: grpc.aio.AioRpcError) -> ConnectionLost | ForwardedError:
    """Distinguishes a broken connection from the leader's own error."""
    if error.code() is grpc.StatusCode.UNAVAILABLE and not _has_details(error):
        return ConnectionLost()
    return ForwardedError(error)


async def _is_connected(channel: grpc.aio.Channel, timeout: float) -> bool:
    """Waits for a connection, to tell an unreachable leader from a call that was interrupted."""
    if channel.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
        return True
    try:
        async with asyncio.timeout(timeout):
            await channel.channel_ready()
    except TimeoutError:
        return False
    return True


def _has_details(error: grpc.aio.AioRpcError) -> bool:
    """Whether a node refused the call, rather than the transport."""
    return any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ())


def serialize(message: Message | bytes) -> bytes:
    """Serializes a message; a forwarded response is already serialized."""
    return message if isinstance(message, bytes) else message.SerializeToString()
