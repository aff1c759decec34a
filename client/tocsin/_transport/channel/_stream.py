"""Bidirectional streams to one node: worker sessions and triggers."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Generic, TypeVar, cast

import grpc
lazy from google.protobuf.message import Message

from tocsin._newer_fields import newest_field
from tocsin._transport import retry
from tocsin._transport.channel._pool import Pool
from tocsin._transport.channel._status import StreamBroken
from tocsin._transport.directory import SHARD
from tocsin._transport.link import Link, Superseded, Wait
from tocsin._transport.retry import Failure
from tocsin._transport.search import Metadata
from tocsin._transport.stubs import Stubs
from tocsin.v1 import job_pb2, log_pb2, log_pb2_grpc, worker_pb2

_RELAY = "tocsin-relay"

_Req = TypeVar("_Req")
_Resp = TypeVar("_Resp")


class Stream(Generic[_Req, _Resp]):
    """One bidirectional stream to one node.

    Args:
        is_parked: `method` returns a session of a standby, whose headers were exchanged long ago.
    """

    def __init__(
        self, pool: Pool, node: str, method: Callable[[Stubs], Any], *, is_parked: bool = False
    ) -> None:
        self.node = node
        self.is_parked = is_parked
        self.suspects_silence = True  # if False, only `suspect` starts a search for another leader
        self._relayed = not is_parked and pool.needs_relay(node)
        self._pool = pool
        self.link = pool._link(node)
        self._credentials = pool._caller.token(), pool._caller.trust()
        relay = ((_RELAY, "1"),) if self._relayed else ()
        self._call = method(self.link.stubs)(metadata=(*pool._call_metadata(), *relay))
        self.link.calls += 1
        self._answered = is_parked
        self._schemas, self._schema = pool._caller.schemas, self.link.confirmed.schema

    async def confirm_schema(self) -> Failure | None:
        """Has the node confirm the schema that the client expects. A refusal is no failure."""
        if (schema := self._schemas.expected) <= self._schema:
            return None
        failure = await self._pool.confirm(self.link, schema, retry.TRY_TIMEOUT)
        if failure is None:
            self._schema = schema
        return failure if failure and failure.reason != "SCHEMA_TOO_OLD" else None

    def may_carry(self, message: Message) -> bool:
        """Whether the node is known to read all of a message, or of a part of one."""
        return self._schema >= self._schemas.highest or not newest_field(message, self._schema)

    async def read(self) -> _Resp | None:
        """The next message; None when the node ended the stream. Raises StreamBroken."""
        frame = await self._wait_for("read")
        if frame is grpc.aio.EOF:
            return None
        if self._answered:  # the first message may be a redirect
            self.link.succeeded()
        else:
            self._answered = True
            self._pool._learn_from(self.link, await self._wait_for("initial_metadata"))
        return cast("_Resp", frame)

    async def write(self, frame: _Req) -> None:
        """Sends a message, waiting for flow control. Raises StreamBroken."""
        try:
            await self._wait_for("write", frame)
        except (asyncio.InvalidStateError, grpc.aio.UsageError) as error:
            raise StreamBroken(self.failure("UNAVAILABLE", "the stream is closed")) from error

    async def _wait_for(self, method: str, *arguments: object) -> Any:
        if self._call is None:
            raise StreamBroken(self.failure("UNAVAILABLE", "the stream is closed"))
        try:
            async with self.link.waiting() if self.suspects_silence else Wait(self.link):
                try:
                    return await getattr(self._call, method)(*arguments)
                except (asyncio.CancelledError, asyncio.InvalidStateError, grpc.RpcError) as error:
                    error.__traceback__ = None  # Its frames would keep the call; see `cancel`.
                    raise
        except (grpc.aio.AioRpcError, Superseded) as error:
            raise self._broken(error) from error

    async def greet(self, frame: _Req) -> _Resp | None:
        """Sends the first message and reads the answer, even if the node has ended the stream."""

        async def write() -> None:
            with contextlib.suppress(StreamBroken):
                await self.write(frame)

        # A standby's own task is already reading, and a call that is not on the network needs none.
        if self.is_parked or self._pool._caller.dial is not None:
            await write()
            return await self.read()
        # The read must begin first. After a failed write, gRPC refuses to read or cancel the call,
        # and an unread message then keeps its socket open for ever.
        answer, _ = await asyncio.gather(self.read(), write())
        return answer

    def suspect(self) -> None:
        """Searches for another leader until the next message arrives."""
        self.link.suspect()

    def reaches_live_leader(self) -> bool:
        return self.link.is_live_leader()

    def has_old_credentials(self) -> bool:
        """Whether the token or the trusted certificates have changed since the stream opened."""
        caller = self._pool._caller
        return self._credentials != (caller.token(), caller.trust())

    def unneeded_relay(self) -> Failure | None:
        """The reason to end this stream if it is relayed and the leader has become reachable."""
        if self._relayed and self._pool.leader != self.node and self._pool.reaches_leader():
            return self.failure("UNAVAILABLE", "the leader is now directly reachable")
        return None

    async def finish(self) -> None:
        """Closes the sending side. The node then ends the stream."""
        try:
            await self._call.done_writing()
        except grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.UsageError:
            return  # already closed

    def cancel(self) -> None:
        """Drops the stream. Must be called however it ended, to release its connection."""
        if self._call is not None:
            self._call.cancel()
            self._call = None  # Even a closed channel keeps its socket while a call exists.
            self.link.calls -= 1

    def _broken(self, error: grpc.aio.AioRpcError | Superseded) -> StreamBroken:
        """Decodes a stream error. gRPC's INTERNAL and UNKNOWN mean a broken connection here."""
        failure = self._pool._decode(self.node, error)
        if isinstance(error, grpc.aio.AioRpcError) and failure.reason == "OVERLOADED":
            # A busy leader names itself, so that the next try goes to it.
            self._pool._learn_from(self.link, error.trailing_metadata())
        if not failure.reason and failure.code in ("INTERNAL", "UNKNOWN"):
            failure = self.failure("UNAVAILABLE", f"the stream failed: {failure.message}")
        return StreamBroken(failure)

    def failure(self, code: str, message: str) -> Failure:
        """Builds a failure that the caller detected on this stream, such as a timeout."""
        return self._pool.failure(self.node, code, message)


SessionStream = Stream[worker_pb2.SessionRequest, worker_pb2.SessionResponse]
TriggerStream = Stream[job_pb2.StreamTriggersRequest, job_pb2.StreamTriggersResponse]


def open_session(pool: Pool, node: str) -> SessionStream:
    """Opens a worker session with one node; nothing is sent before the first frame."""
    return SessionStream(pool, node, lambda stubs: stubs.workers.Session)


async def append_logs(
    pool: Pool, link: Link, request: log_pb2.AppendLogsRequest, within: float
) -> list[bool]:
    """Returns which chunks were stored. A failure returns none, and does not affect the pool."""
    append = log_pb2_grpc.LogServiceStub(link.stubs.channel).AppendLogs
    try:
        return list((await append(request, timeout=within, metadata=session_metadata(pool))).stored)
    except grpc.aio.AioRpcError, grpc.aio.UsageError:
        return []


def session_metadata(pool: Pool) -> Metadata:
    """For a call that, like a session, belongs to the home shard unless the pool names another."""
    home = ((SHARD, "0"),) if pool._shard is None and pool.port_shard else ()
    return (*pool._metadata(), *home)


def open_triggers(pool: Pool, node: str) -> TriggerStream:
    """Opens a stream of triggers to one node."""
    return TriggerStream(pool, node, lambda stubs: stubs.jobs.StreamTriggers)
