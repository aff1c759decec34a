"""Streams a backup of all shards in answer to an ordinary backup call, from any release's client.

Home's exclusion record holds back moves and placements until every shard has written its part, so
each namespace is in exactly one of them. The parts are then sent one after another.
"""

import asyncio
import contextlib
import hashlib
import logging
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import TypeVar

import msgspec
from google.protobuf.message import Message

from tocsin.v1.cluster_pb2 import StreamSnapshotResponse
from tocsin_node.admission import RequestError
from tocsin_node.core.command import BeginExclusive, EndExclusive
from tocsin_node.core.movement import ExclusiveKind
from tocsin_node.core.result import Applied, Rejected
from tocsin_node.core.sharding import HOME
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import Replica
from tocsin_node.runtime.tasks import cancel_and_wait, spawn
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method, Scope
from tocsin_node.shards.activity import Activity
from tocsin_node.shards.backup import bundle
from tocsin_node.shards.procedures import CALL_TIMEOUT_S, Peers, Procedure, Procedures

log = logging.getLogger(__name__)

HOLD_MS = 15_000  # after which moves and placements continue if this process has died
RENEW_S = 4.0
WRITE_TIMEOUT_S = 540.0  # clients give up after 600 s of silence
WAIT_S = 30.0  # for a move or another backup to end
CATCH_UP_S = 5.0  # after which a node without shards sends the state that it has
RETRY_S = 0.5
APPLY_POLL_S = 0.02

_T = TypeVar("_T")
AskStream = Callable[[int, Method, Message, CallContext], AsyncGenerator[bytes]]


class Position(msgspec.Struct, frozen=True):
    applied_index: int
    active: tuple[int, ...]  # shards


POSITION = Procedure("backup.position", bool, Position)
AWAIT_APPLIED = Procedure("backup.await_applied", int, bool, any_node=True)


class OnlineBackup:
    """Backs up all shards of a running cluster.

    Args:
        ask_stream: makes a user's streaming call, pinned to a shard.
    """

    def __init__(
        self,
        replica: Replica,
        peers: Peers,
        procedures: Procedures,
        ask_stream: AskStream,
        activity: Activity,
    ) -> None:
        self._replica = replica
        self._peers = peers
        self._activity = activity
        self._ask_stream = ask_stream
        procedures.add(POSITION, self._position)
        procedures.add(AWAIT_APPLIED, self._await_applied)

    @contextlib.asynccontextmanager
    async def unsharded(self) -> AsyncIterator[None]:
        """Surrounds the backup of a cluster without shards, which also works without a leader."""
        is_current = await self._catch_up()
        if not is_current:
            log.warning("the backup may lack recent writes: could not catch up with a leader")
        async with self._activity.backup(is_current=is_current):
            yield

    async def _catch_up(self) -> bool:
        """Waits until all writes acknowledged so far are applied here. Returns whether they are."""
        try:
            async with asyncio.timeout(CATCH_UP_S):
                position = await self._peers.call(HOME, POSITION, True)
                return await self._await_applied(position.applied_index)
        except RequestError, RaftError, TimeoutError:
            return False

    async def stream(
        self, method: Method, request: Message, context: CallContext
    ) -> AsyncGenerator[Message]:
        # Each part comes from this member's process if that answers, and otherwise from another.
        method = replace(method, scope=Scope.SHARD)
        async with self._activity.backup(is_current=True), contextlib.AsyncExitStack() as stack:
            streams: dict[int, AsyncIterator[bytes]] = {}

            async def write_part(shard: int) -> StreamSnapshotResponse:
                position = await self._peers.call(shard, POSITION, True)
                await self._peers.call(shard, AWAIT_APPLIED, position.applied_index)
                stream = streams[shard] = self._ask_stream(shard, method, request, context)
                stack.push_async_callback(stream.aclose)
                first = StreamSnapshotResponse.FromString(await anext(stream))
                if first.applied_index < position.applied_index:
                    raise _again(f"the node that answered for shard {shard} is behind")
                return first

            async def write_parts() -> dict[int, StreamSnapshotResponse]:
                shards = (await self._peers.call(HOME, POSITION, True)).active
                firsts = await _all([write_part(each) for each in shards])
                if (await self._peers.call(HOME, POSITION, True)).active != shards:
                    raise _again("a shard was added")
                return dict(zip(shards, firsts, strict=True))

            firsts = await self._exclusively(write_parts)
            sizes = [(shard, first.total_bytes) for shard, first in firsts.items()]
            header = bundle.header(self._replica.config.cluster_id, sizes)
            total_bytes = len(header) + sum(size for _, size in sizes)
            index, checksum = firsts[HOME].applied_index, hashlib.sha256(header)
            yield StreamSnapshotResponse(chunk=header, total_bytes=total_bytes, applied_index=index)
            for shard, first in firsts.items():
                async for chunk in _chunks(shard, first, streams[shard]):
                    await asyncio.to_thread(checksum.update, chunk)
                    yield StreamSnapshotResponse(
                        chunk=chunk, total_bytes=total_bytes, applied_index=index
                    )
        yield StreamSnapshotResponse(
            total_bytes=total_bytes, applied_index=index, sha256=checksum.digest()
        )

    async def _exclusively(self, work: Callable[[], Awaitable[_T]]) -> _T:
        """Fails unless home's record was held from before the work until after it."""
        begin = BeginExclusive(ExclusiveKind.BACKUP, secrets.token_hex(8), HOLD_MS)

        async def run() -> _T:
            try:
                return await asyncio.wait_for(work(), WRITE_TIMEOUT_S)
            except TimeoutError:
                raise _again(f"the shards took more than {WRITE_TIMEOUT_S:.0f} s") from None

        task = None
        try:
            await self._begin(begin)
            task = spawn(run(), "backing up all shards", expected=(RequestError,))
            while True:
                done, _ = await asyncio.wait([task], timeout=RENEW_S)
                if done:
                    task.result()
                renewed = await self._peers.execute(HOME, begin)
                if not (isinstance(renewed, Applied) and renewed.repeated):
                    raise _again("moves could not be held back")
                if done:
                    return task.result()
        finally:
            ending = spawn(self._end(begin.holder), "ending a backup")
            if task is not None:
                await cancel_and_wait(task)
            await asyncio.shield(ending)

    async def _begin(self, begin: BeginExclusive) -> None:
        until_ms = self._replica.clock.elapsed_ms() + WAIT_S * 1_000
        while isinstance(result := await self._peers.execute(HOME, begin), Rejected):
            if self._replica.clock.elapsed_ms() >= until_ms:
                raise RequestError(result.reason, f"cannot take a backup now: {result.message}")
            await asyncio.sleep(RETRY_S)

    async def _end(self, holder: str) -> None:
        with contextlib.suppress(RequestError):  # The record lapses by itself.
            await self._peers.execute(HOME, EndExclusive(ExclusiveKind.BACKUP, holder))

    async def _position(self, _: bool) -> Position:
        engine = self._replica.engine
        await engine.read_barrier(timeout=CALL_TIMEOUT_S)
        active = tuple(each.id for each in self._replica.state.sharding.active())
        return Position(engine.applied_index, active)

    async def _await_applied(self, index: int) -> bool:
        """Waits for an index, so that a follower's part does not predate a move or a write."""
        while self._replica.engine.applied_index < index:  # noqa: ASYNC110 - rare and short
            await asyncio.sleep(APPLY_POLL_S)
        return True


async def _all(work: list[Awaitable[_T]]) -> list[_T]:
    """As `gather`, but the first failure cancels the rest and waits for it."""

    async def run(each: Awaitable[_T]) -> _T:
        return await each

    tasks = [spawn(run(each), "backing up a shard", expected=(RequestError,)) for each in work]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)


async def _chunks(
    shard: int, first: StreamSnapshotResponse, rest: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Yields one part, and verifies it against the checksum that its shard sends last."""
    checksum, last = hashlib.sha256(first.chunk), first
    yield first.chunk
    async for data in rest:
        last = StreamSnapshotResponse.FromString(data)
        if last.chunk:
            await asyncio.to_thread(checksum.update, last.chunk)
            yield last.chunk
    if last.sha256 != checksum.digest():
        raise _again(f"the part of shard {shard} arrived incomplete")


def _again(problem: str) -> RequestError:
    return RequestError("SHARD_UNAVAILABLE", f"the backup failed: {problem}; take it again")
