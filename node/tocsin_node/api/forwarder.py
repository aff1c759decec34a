"""Forwards unary calls to the leader over gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from tocsin._transport.channel import open_channel
from tocsin_node.api.metadata import (
    DETAILS_KEY,
    forwarded_metadata,
)
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.service.routing import ConnectionLost, LeaderUnreachable

CONNECT_TIMEOUT_S = 2.0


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

    def __init__(self, node_id: str, dial: Callable[[str], grpc.aio.Channel] | None = None) -> None:
        self._node_id = node_id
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

    async def forward(
        self, address: str, method: Method, request: Message, context: CallContext
    ) -> bytes:
        """Sends the request once, within the caller's deadline; returns the serialized response.

        Raises:
            LeaderUnreachable, ConnectionLost, ForwardedError.
        """
        channel = self.channel(address)
        if not await _is_connected(channel, min(CONNECT_TIMEOUT_S, context.timeout_s() / 2)):
            raise LeaderUnreachable
        call: Any = channel.unary_unary(method.path, request_serializer=serialize)
        metadata = forwarded_metadata(context, self._node_id)
        try:
            response: bytes = await call(request, timeout=context.timeout_s(), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE and not _has_details(error):
                raise ConnectionLost from error
            raise ForwardedError(error) from error
        return response

    async def close(self) -> None:
        """Closes the connections to other nodes."""
        channels = list(self._channels.values())
        self._channels.clear()
        for channel in channels:
            await channel.close()


async def _is_connected(channel: grpc.aio.Channel, timeout: float) -> bool:
    """Waits for the connection, so that a leader that is gone is told from a call that broke."""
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
