"""Calls the cluster on behalf of a user. The web process has no token of its own.

All users share the connections, and a limit on calls in flight, because every call takes time on a
node's Raft loop. With shards, `shards.py` chooses the ports and the limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NamedTuple, cast

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from tocsin._transport.channel import Nodes, Pool, Stubs, open_channel
from tocsin._transport.directory import OWNER
from tocsin._transport.link import SUSPECT_AFTER
from tocsin._transport.retry import Failure
from tocsin.errors import Overloaded
from tocsin.v1 import access_pb2, shard_pb2
from tocsin_node.core.sharding import HOME
from tocsin_node.runtime.turns import Turns
from tocsin_node.web.settings import Settings
from tocsin_node.web.shards import Shards

CALLS_MAX = 16
SIGN_INS_MAX = 32
TIMEOUT_S = 10.0
LOOKUP_S = 2.0
DISCOVER_EVERY_S = 10.0

_BUSY = "the web server is busy; retry later"
_token: ContextVar[str] = ContextVar("token")


class Backend:
    """The cluster's API. The type of a request selects its method. Failures raise ApiError."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.shards = Shards(settings.shards, self._look_up, CALLS_MAX)
        self._pools: dict[int, _Pools] = {}  # by shard
        self._pools_of(HOME)
        # A sign-in may wait for its issuer, so it must not take the slots of other calls.
        self._sign_ins = _SharedPool(settings, Turns(SIGN_INS_MAX))

    @property
    def nodes(self) -> dict[str, str]:
        return self._pools[HOME].leader.members()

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
        with _acting_as(token):
            if isinstance(request, access_pb2.SignInRequest):
                pool = self._sign_ins
                pool.nodes.update(self.nodes)
            else:
                await self.shards.prepare(request)
                pools = self.pools_for(request)
                if node is not None and node not in pools.leader.nodes:
                    pools = self._pools[HOME]
                pool = pools.followers if stale_ok else pools.leader
            method = _method(request.DESCRIPTOR)
            response = await pool.call(method, request, within=within, node=node)
            await pool.for_request(request).follow_members()
            return response

    async def stream(self, token: str, request: Callable[[], Message]) -> AsyncGenerator[Any, None]:
        """Reads a watch, reopening it with `request()` when it breaks.

        It counts as a call in flight until its first message.
        """
        if token:  # An invalid one must not hold a slot while it is throttled.
            await self.call(token, access_pb2.WhoAmIRequest(), follower=True)
        first = request()
        with _acting_as(token):
            await self.shards.prepare(first)
        pool = self.pools_for(first).followers
        opened = pool.stream(_method(first.DESCRIPTOR), request, within=TIMEOUT_S)
        slot: contextlib.AbstractAsyncContextManager[None] = _slot(self.shards.slots(first), token)
        async with contextlib.aclosing(cast("AsyncGenerator[Any, None]", opened)) as messages:
            while True:
                async with slot:
                    with _acting_as(token):
                        message = await anext(messages)
                slot = contextlib.nullcontext()
                yield message

    async def aclose(self) -> None:
        await self.shards.directory.close()
        for pools in list(self._pools.values()):
            await pools.leader.close()
            await pools.followers.close()
        await self._sign_ins.close()

    def pools_for(self, request: Message) -> _Pools:
        return self._pools_of(self.shards.entry_for(request))

    def _pools_of(self, shard: int) -> _Pools:
        if shard not in self._pools:
            settings = self._settings
            if shard != HOME:
                settings = replace(settings, endpoints=self.shards.directory.addresses[shard])
            self._pools[shard] = _Pools(_EntryPool(settings, self), _FollowerPool(settings, self))
        return self._pools[shard]

    async def _look_up(
        self, shard: int, request: shard_pb2.GetDirectoryRequest
    ) -> shard_pb2.GetDirectoryResponse:
        pool = self._pools_of(shard).leader
        if shard != HOME:
            pool.nodes.update(self.shards.directory.addresses.get(shard, {}))
        return await pool.look_up(request)


class _Pools(NamedTuple):
    """The connection pools for the ports of one shard."""

    leader: _EntryPool
    followers: _FollowerPool


class _SharedPool(Pool):
    """A pool whose calls carry the current user's token."""

    calls_owners = False

    def __init__(self, settings: Settings, slots: Turns) -> None:
        super().__init__(Nodes(settings.endpoints, cluster_id=settings.cluster_id), queued=False)
        self.logs_leader = False
        self._slots = slots
        self._read_ca = settings.ca
        self._ca = settings.ca() if settings.ca else None
        self._discover_at = time.monotonic() + DISCOVER_EVERY_S

    def for_request(self, request: Any) -> _SharedPool:
        return self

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
        deadline, slots = time.monotonic() + within, self._slots_for(request)
        try:
            async with asyncio.timeout(within):
                await slots.acquire(_token.get())
        except TimeoutError:
            return Failure(node, self.nodes[node], "RESOURCE_EXHAUSTED", "OVERLOADED", _BUSY)
        try:
            return await super()._try(
                method, request, node, deadline - time.monotonic(), pinned=pinned
            )
        finally:
            slots.release(_token.get())

    def _slots_for(self, request: Any) -> Turns:
        return self._slots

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


class _EntryPool(_SharedPool):
    """Calls the ports of one shard, and hands a call over when another shard becomes the entry."""

    def __init__(self, settings: Settings, backend: Backend) -> None:
        super().__init__(settings, backend.shards.slots(access_pb2.WhoAmIRequest()))
        self._backend = backend
        self._shards = backend.shards

    def for_request(self, request: Any) -> _SharedPool:
        return self._backend.pools_for(request).leader

    async def look_up(
        self, request: shard_pb2.GetDirectoryRequest
    ) -> shard_pb2.GetDirectoryResponse:
        """Takes no slot, and does not retry: a throttled token must not delay others' lookups."""
        node, method = await self.choose(), _method(request.DESCRIPTOR)
        found = None
        try:
            found = await Pool._try(self, method, request, node, LOOKUP_S, pinned=True)
        finally:
            if found is None or (isinstance(found, Failure) and not found.reason):
                self.forget(node)  # the next lookup asks another node
        if isinstance(found, Failure):
            raise found.error(None)
        return cast("shard_pb2.GetDirectoryResponse", found)

    async def _try(
        self, method: Any, request: Any, node: str, within: float, *, pinned: bool
    ) -> Any:
        """By the time that a try at a frozen shard has failed, another entry has been found."""
        silence = asyncio.get_running_loop().call_later(SUSPECT_AFTER, self._doubt, request)
        try:
            return await super()._try(method, request, node, within, pinned=pinned)
        finally:
            silence.cancel()

    def _slots_for(self, request: Any) -> Turns:
        return self._shards.slots(request)

    def _doubt(self, request: Any) -> None:
        self._shards.doubt(request)

    def _learn_shards(self, found: Mapping[str, str], request: Any = None) -> None:
        super()._learn_shards(found, request)
        if self.is_sharded:
            self._shards.note_sharded()
        if request is not None and found.get(OWNER, "").isdecimal():
            self._shards.note_owner(request, int(found[OWNER]))


class _FollowerPool(_EntryPool):
    """Stays with one follower, so that successive reads do not go back in time."""

    _follower = ""

    def for_request(self, request: Any) -> _SharedPool:
        return self._backend.pools_for(request).followers

    def pick(self, avoid: str | None = None) -> str:
        followers = [
            node
            for node in self.members()
            if node not in (self.leader, avoid) and self._link(node).is_connected()
        ]
        if followers and self._follower not in followers:
            self._follower = random.choice(followers)  # noqa: S311 - only spreads the load
        return self._follower if followers else super().pick(avoid)


@contextlib.asynccontextmanager
async def _slot(slots: Turns, token: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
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
