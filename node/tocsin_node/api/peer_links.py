"""Chooses the process through which another shard is reached, and notices when it goes silent.

This host's own process of that shard is preferred. It knows its leader, and ends a call that it has
forwarded as soon as the term ends.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import grpc

from tocsin_node.api.forwarder import Forwarder
from tocsin_node.runtime.tasks import spawn
from tocsin_node.service.routing import ConnectionLost

PING_PATH = "/tocsin.internal.Shards/Ping"
PING_AFTER_S = 1.0  # a process is pinged when a call to it takes this long
PING_TIMEOUT_S = 1.5
PREFER_OWN_S = 0.05  # head start of this host's process
# A worker's session keeps its route for hours. Through another host's process, it would stall if
# that host went silent, so a process that is only busy gets more time.
STREAM_PREFER_OWN_S = 0.5
RECHECK_MS = 10_000  # after which this host's process is preferred again, if it answers

_T = TypeVar("_T")


class PeerLinks:
    def __init__(
        self,
        node_id: str,
        forwarder: Forwarder,
        addresses: Callable[[int], Mapping[str, str]],
        elapsed_ms: Callable[[], int],
    ) -> None:
        self._node_id = node_id
        self._forwarder = forwarder
        self._addresses = addresses
        self._elapsed_ms = elapsed_ms
        self._chosen: dict[int, tuple[str, int]] = {}  # by shard: the member, and since when
        self._pings: dict[str, asyncio.Task[bool]] = {}  # by address, shared by all callers

    async def choose(
        self, shard: int, avoid: set[str], *, prefer_own_s: float = PREFER_OWN_S
    ) -> tuple[str, str] | None:
        """The id and address of a member whose process answers."""
        addresses = {id_: at for id_, at in self._addresses(shard).items() if id_ not in avoid}
        member, since_ms = self._chosen.get(shard, ("", 0))
        is_recent = member == self._node_id or self._elapsed_ms() - since_ms < RECHECK_MS
        if member in addresses and is_recent and self._is_connected(addresses[member]):
            return member, addresses[member]
        pings = {self._ping(address): id_ for id_, address in addresses.items()}
        own = [ping for ping, id_ in pings.items() if id_ == self._node_id]
        if own:
            await asyncio.wait(own, timeout=prefer_own_s)
        while pings:
            done, _ = await asyncio.wait(pings, return_when=asyncio.FIRST_COMPLETED)
            for ping in sorted(done, key=lambda each: each not in own):
                member = pings.pop(ping)
                if not ping.cancelled() and ping.result():
                    self._chosen[shard] = member, self._elapsed_ms()
                    return member, addresses[member]
        return None

    def forget(self, shard: int) -> None:
        self._chosen.pop(shard, None)

    async def watch(self, address: str, call: Awaitable[_T]) -> _T:
        """Waits for a call. Raises ConnectionLost if the process stops answering pings."""

        async def result() -> _T:
            return await call

        answer = spawn(result(), f"calling {address}", expected=(grpc.aio.AioRpcError,))
        try:
            while not (await asyncio.wait([answer], timeout=PING_AFTER_S))[0]:
                ping = self._ping(address)
                waiting: list[asyncio.Future[Any]] = [answer, ping]
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                if not answer.done() and (ping.cancelled() or not ping.result()):
                    raise ConnectionLost
            return answer.result()
        finally:
            answer.cancel()

    def close(self) -> None:
        for ping in self._pings.values():
            ping.cancel()

    def _is_connected(self, address: str) -> bool:
        return self._forwarder.channel(address).get_state() is grpc.ChannelConnectivity.READY

    def _ping(self, address: str) -> asyncio.Task[bool]:
        if address not in self._pings or self._pings[address].done():
            self._pings[address] = spawn(self._answers(address), f"pinging {address}")
        return self._pings[address]

    async def _answers(self, address: str) -> bool:
        self._forwarder.skip_backoff(address)
        ping: Any = self._forwarder.channel(address).unary_unary(PING_PATH)
        try:
            await ping(b"", timeout=PING_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return False
        return True
