"""Calls the cluster on behalf of a user. The web process has no token of its own.

All users share the connections, and a limit on calls in flight, because every call takes time on a
node's Raft loop. With shards, `shards.py` chooses the ports and the limit.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from tocsin._transport.channel import Caller, Nodes, Pool, Stubs, open_channel
from tocsin._transport.link import SUSPECT_AFTER
from tocsin._transport.retry import Failure
from tocsin._transport.search import Metadata
from tocsin.client._script_requests import settle
from tocsin.errors import Overloaded
from tocsin.v1 import access_pb2
from tocsin_node.core.sharding import HOME
from tocsin_node.runtime.turns import Turns
from tocsin_node.web.settings import Settings
from tocsin_node.web.shards import Shards, method_of

CALLS_MAX = 16
TIMEOUT_S = 10.0
DISCOVER_EVERY_S = 10.0

_BUSY = "the web server is busy; retry later"
_token: ContextVar[str] = ContextVar("token")


class Backend:
    """The cluster's API. The type of a request selects its method. Failures raise ApiError."""

    def __init__(self, settings: Settings) -> None:
        self._users = _Users(settings)
        self.shards = self._users.shards

    @property
    def nodes(self) -> dict[str, str]:
        return self.shards.for_shard(HOME).members()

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
        route = functools.partial(self.shards.for_request, follower=bool(stale_ok))
        method = _method(request.DESCRIPTOR)
        settle(request)
        with _acting_as(token):
            await self.shards.prepare(request)
            response = await self.shards.call(
                method, request, within=within, node=node, route=route
            )
            await self._users.follow_members(route(request))
        return response

    async def stream(self, token: str, request: Callable[[], Message]) -> AsyncGenerator[Any]:
        """Reads a watch, reopening it with `request()` when it breaks.

        It counts as a call in flight until its first message.
        """
        if token:  # An invalid one must not hold a slot while it is throttled.
            await self.call(token, access_pb2.WhoAmIRequest(), follower=True)
        first = request()
        with _acting_as(token):
            await self.shards.prepare(first)
        route = functools.partial(self.shards.for_request, follower=True)
        opened = self.shards.stream(
            _method(first.DESCRIPTOR), request, within=TIMEOUT_S, route=route
        )
        slot: contextlib.AbstractAsyncContextManager[None]
        slot = _slot(self.shards.slots(first), token, TIMEOUT_S)
        async with contextlib.aclosing(opened) as messages:
            while True:
                async with slot:
                    with _acting_as(token):
                        message = await anext(messages)
                slot = contextlib.nullcontext()
                yield message

    async def aclose(self) -> None:
        await self.shards.close()


class _Users(Caller):
    """Gives each try the current user's token, and a slot."""

    is_queued = logs_leader = False

    def __init__(self, settings: Settings) -> None:
        super().__init__(Nodes(settings.endpoints, cluster_id=settings.cluster_id))
        self._ca = settings.ca
        self.shards = Shards(settings, self, CALLS_MAX)

    async def follow_members(self, pool: Pool) -> None:
        """Learns of added and removed nodes. That needs a token, so it follows a user's call."""
        if self._ca and _token.get() and time.monotonic() >= pool.discovered + DISCOVER_EVERY_S:
            pool.discovered = time.monotonic()
            async with self.shards.slots(access_pb2.WhoAmIRequest()).slot(_token.get()):
                await pool.discover()

    def token(self) -> str:
        return _token.get()

    def trust(self) -> tuple[bytes | None]:
        return (self._ca() if self._ca else None,)

    def open(self, address: str) -> Any:
        return open_channel(address, *self.trust())

    def first_sent(self, request: object) -> Metadata:
        return ()  # Different users may choose the same request id.

    async def attempt(
        self, pool: Pool, method: Any, request: Any, node: str, within: float, *, pinned: bool
    ) -> Any:
        """Holds no slot between tries, so throttled invalid tokens cannot occupy them all."""
        deadline = time.monotonic() + within
        # By the time that a try at a frozen shard has failed, another entry has been found.
        silence = asyncio.get_running_loop().call_later(SUSPECT_AFTER, self.shards.doubt, request)
        try:
            async with _slot(self.shards.slots(request), _token.get(), within):
                left = deadline - time.monotonic()
                return await pool.attempt(method, request, node, left, pinned=pinned)
        except Overloaded:
            return Failure(node, pool.nodes[node], "RESOURCE_EXHAUSTED", "OVERLOADED", _BUSY)
        finally:
            silence.cancel()


@contextlib.asynccontextmanager
async def _slot(slots: Turns, token: str, within: float) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(within):
            await slots.acquire(token)
    except TimeoutError:
        raise Overloaded(_BUSY, reason="OVERLOADED") from None
    try:
        yield
    finally:
        slots.release(token)


@contextlib.contextmanager
def _acting_as(token: str) -> Iterator[None]:
    previous = _token.set(token)
    try:
        yield
    finally:
        _token.reset(previous)


@functools.cache
def _method(request: Descriptor) -> Callable[[Stubs], Any]:
    method = method_of(request)

    def bind(stubs: Stubs) -> Any:
        channel: Any = stubs.channel
        return (channel.unary_stream if method.server_streaming else channel.unary_unary)(
            f"/{method.containing_service.full_name}/{method.name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )

    return bind
