"""Calls the cluster on behalf of a user. The web process has no token of its own.

All users share the connections, and a limit on calls in flight, because every call takes time on a
node's Raft loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from typing import Any, cast

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from tocsin._transport.channel import Nodes, Pool, Stubs, open_channel
from tocsin._transport.retry import Failure
from tocsin.errors import Overloaded
from tocsin.v1 import access_pb2
from tocsin_node.runtime.turns import Turns
from tocsin_node.web.settings import Settings

CALLS_MAX = 16
SIGN_INS_MAX = 32
TIMEOUT_S = 10.0
DISCOVER_EVERY_S = 10.0

_BUSY = "the web server is busy; retry later"
_token: ContextVar[str] = ContextVar("token")


class Backend:
    """The cluster's API. The type of a request selects its method. Failures raise ApiError."""

    def __init__(self, settings: Settings) -> None:
        self._slots = Turns(CALLS_MAX)  # by token
        self._leader = _SharedPool(settings, self._slots)
        self._followers = _FollowerPool(settings, self._slots)
        # A sign-in may wait for its issuer, so it must not take the slots of other calls.
        self._sign_ins = _SharedPool(settings, Turns(SIGN_INS_MAX))

    @property
    def nodes(self) -> dict[str, str]:
        return self._leader.members()

    async def call(
        self,
        token: str,
        request: Message,
        *,
        within: float = TIMEOUT_S,
        node: str | None = None,
        follower: bool = False,
    ) -> Any:
        """Makes a unary call, with retries. `follower` or `stale_ok` sends it to a follower."""
        stale_ok = node is None and getattr(request, "stale_ok", follower)
        pool = self._followers if stale_ok else self._leader
        if isinstance(request, access_pb2.SignInRequest):
            pool = self._sign_ins
            pool.nodes.update(self.nodes)
        with _acting_as(token):
            method = _method(request.DESCRIPTOR)
            response = await pool.call(method, request, within=within, node=node)
            await pool.follow_members()
            return response

    async def stream(self, token: str, request: Callable[[], Message]) -> AsyncGenerator[Any, None]:
        """Reads a watch, reopening it with `request()` when it breaks.

        It counts as a call in flight until its first message.
        """
        if token:  # An invalid one must not hold a slot while it is throttled.
            await self.call(token, access_pb2.WhoAmIRequest(), follower=True)
        opened = self._followers.stream(_method(request().DESCRIPTOR), request, within=TIMEOUT_S)
        slot: contextlib.AbstractAsyncContextManager[None] = self._slot(token)
        async with contextlib.aclosing(cast("AsyncGenerator[Any, None]", opened)) as messages:
            while True:
                async with slot:
                    with _acting_as(token):
                        message = await anext(messages)
                slot = contextlib.nullcontext()
                yield message

    async def aclose(self) -> None:
        await self._leader.close()
        await self._followers.close()
        await self._sign_ins.close()

    @contextlib.asynccontextmanager
    async def _slot(self, token: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await self._slots.acquire(token)
        except TimeoutError:
            raise Overloaded(_BUSY, reason="OVERLOADED") from None
        try:
            yield
        finally:
            self._slots.release(token)


class _SharedPool(Pool):
    """A pool whose calls carry the current user's token."""

    calls_owners = False

    def __init__(self, settings: Settings, slots: Turns) -> None:
        super().__init__(Nodes(settings.endpoints, cluster_id=settings.cluster_id), queued=False)
        self.tells = False
        self._slots = slots
        self._read_ca = settings.ca
        self._ca = settings.ca() if settings.ca else None
        self._discover_at = time.monotonic() + DISCOVER_EVERY_S

    def members(self) -> dict[str, str]:
        return {node: address for node, address in self.nodes.items() if node not in self._removed}

    async def follow_members(self) -> None:
        """Learns of added and removed nodes. That needs a token, so it follows a user's call."""
        if self._read_ca and _token.get() and time.monotonic() >= self._discover_at:
            self._discover_at = time.monotonic() + DISCOVER_EVERY_S
            async with self._slots.slot(_token.get()):
                await self._discover()

    async def _try(
        self, method: Any, request: Any, node: str, within: float, *, pinned: bool
    ) -> Any:
        """Holds no slot between tries, so throttled invalid tokens cannot occupy them all."""
        deadline = time.monotonic() + within
        try:
            async with asyncio.timeout(within):
                await self._slots.acquire(_token.get())
        except TimeoutError:
            return Failure(node, self.nodes[node], "RESOURCE_EXHAUSTED", "OVERLOADED", _BUSY)
        try:
            return await super()._try(
                method, request, node, deadline - time.monotonic(), pinned=pinned
            )
        finally:
            self._slots.release(_token.get())

    def _refresh_credentials(self) -> None:
        if self._read_ca and (ca := self._read_ca()) != self._ca:
            self._ca = ca
            for node in list(self._links):
                self._retire(node)

    def _open(self, address: str) -> Any:
        return open_channel(address, self._ca)

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        token = _token.get()
        return super()._metadata() + ((("authorization", f"Bearer {token}"),) if token else ())

    def _first_sent(self, request: object) -> tuple[tuple[str, str], ...]:
        return ()  # Different users may choose the same request id.


class _FollowerPool(_SharedPool):
    """Stays with one follower, so that successive reads do not go back in time."""

    _follower = ""

    def pick(self, avoid: str | None = None) -> str:
        followers = [
            node
            for node in self.members()
            if node not in (self.leader, avoid) and self._link(node).is_connected()
        ]
        if followers and self._follower not in followers:
            self._follower = random.choice(followers)  # noqa: S311 - only spreads the load
        return self._follower if followers else super().pick(avoid)


@contextlib.contextmanager
def _acting_as(token: str) -> Iterator[None]:
    previous = _token.set(token)
    try:
        yield
    finally:
        _token.reset(previous)


@functools.cache
def _method(request: Descriptor) -> Callable[[Stubs], Any]:
    (method,) = (
        method
        for service in request.file.services_by_name.values()
        for method in service.methods
        if method.input_type is request
    )

    def bind(stubs: Stubs) -> Any:
        channel: Any = stubs.channel
        return (channel.unary_stream if method.server_streaming else channel.unary_unary)(
            f"/{method.containing_service.full_name}/{method.name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )

    return bind
