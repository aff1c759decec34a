"""A worker's standby stream to one node, and the sessions that it carries.

One task reads the stream from start to end, and passes each session its frames. A session thus
never cancels a read, which would end the stream. Each side ends each session with one Leave.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any

import grpc

from tocsin._transport.channel._pool import Pool
from tocsin._transport.channel._status import StreamBroken
from tocsin._transport.channel._stream import SessionStream, session_metadata
from tocsin._transport.link import Link
from tocsin._transport.retry import Failure
from tocsin.v1 import worker_pb2

_WRITE_ERRORS = grpc.aio.BaseError, asyncio.InvalidStateError

OnResponse = Callable[[worker_pb2.StandbyResponse], None]


class StandbyStream:
    """A Park stream, which carries at most one session at a time."""

    def __init__(self, pool: Pool, link: Link) -> None:
        self._link = link
        self._metadata = session_metadata(pool)
        self._token = pool.token()
        self._parked: Any = None  # the Park call, once the node has accepted it
        self._session: _SessionCall | None = None  # until the node's Leave
        self._sending: asyncio.Task[None] | None = None  # the first frame, or a Leave
        self._reading: asyncio.Task[Any] | None = None
        self._is_closing = False

    async def run(self, request: worker_pb2.StandbyRequest, on_response: OnResponse) -> None:
        """Reads the stream to its end, however long it is silent. Raises StreamBroken."""
        try:
            await self._park(request, on_response)
        except grpc.aio.AioRpcError as error:
            failure = Failure(
                node=self._link.node,
                address=self._link.address,
                code=error.code().name,
                message=error.details() or "",
            )
            raise StreamBroken(failure) from None

    @property
    def has_session(self) -> bool:
        return self._session is not None and self._session.is_open

    def open_session(self, pool: Pool) -> SessionStream | None:
        """Returns a session on this stream, or None if the worker must open a new stream.

        After a change of the credential file, only a new stream has the current token.
        """
        if self._parked is None or self._session or pool.token() != self._token:
            return None
        call = self._session = _SessionCall(self._parked, self._sending, self._leave)
        return SessionStream(pool, self._link.node, lambda _: lambda metadata: call, is_parked=True)

    def close_after_session(self, *, is_closing: bool) -> None:
        self._is_closing = is_closing

    async def _park(self, request: worker_pb2.StandbyRequest, on_response: OnResponse) -> None:
        call = self._link.stubs.workers.Park(metadata=self._metadata)
        # The read must begin first; see `Stream.greet`.
        self._send(call, worker_pb2.ParkRequest(standby=request))
        self._reading = asyncio.current_task()
        end: Any = grpc.aio.EOF
        try:
            while isinstance(frame := await call.read(), worker_pb2.ParkResponse):
                self._parked = call
                self._take(frame, on_response)
        except grpc.aio.AioRpcError as error:
            end = error
            raise
        finally:
            self._parked = None
            call.cancel()
            if self._session is not None:
                self._session.put(end)
            if self._sending is not None:
                self._sending.cancel()
            self._session = self._sending = self._reading = end = None

    def _take(self, frame: worker_pb2.ParkResponse, on_response: OnResponse) -> None:
        kind = frame.WhichOneof("msg")
        if kind == "standby":
            on_response(frame.standby)
        elif kind == "session" and self._session is not None:
            self._session.put(frame.session)
        elif kind == "leave" and self._session is not None:
            self._session.put(grpc.aio.EOF)
            self._session.has_node_left = True
            if not self._session.is_open:
                self._session = None

    def _leave(self, session: _SessionCall, *, is_writing: bool) -> None:
        """Parks the stream again. An unfinished write is about to be cancelled, which ends it."""
        if self._reading is None:
            return
        if is_writing or self._is_closing:
            self._reading.cancel()
            return
        self._send(self._parked, worker_pb2.ParkRequest(leave=worker_pb2.Leave()))
        if session.has_node_left:
            self._session = None

    def _send(self, call: Any, frame: worker_pb2.ParkRequest) -> None:
        async def send() -> None:
            with contextlib.suppress(*_WRITE_ERRORS):  # The reading side reports why.
                await call.write(frame)

        self._sending = asyncio.create_task(send())


class _SessionCall:
    """One session of a Park stream, with the methods of a gRPC call of its own.

    Args:
        sending: the stream's previous write, which gRPC may report after the node has answered it.
    """

    def __init__(
        self, parked: Any, sending: asyncio.Task[None] | None, on_leave: Callable[..., None]
    ) -> None:
        self.is_open = True  # until this side leaves
        self.has_node_left = False
        self._parked = parked
        self._sending = sending
        self._on_leave = on_leave
        self._is_writing = False
        self._frames: deque[Any] = deque()  # the last may be EOF or an error, and then stays
        self._arrived: asyncio.Future[None] | None = None  # for which the reader waits

    def put(self, frame: Any) -> None:
        self._frames.append(frame)
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    async def read(self) -> Any:
        while not self._frames:
            self._arrived = asyncio.get_running_loop().create_future()
            await self._arrived
        first = self._frames[0]
        if isinstance(first, grpc.aio.AioRpcError):
            raise first
        return first if first is grpc.aio.EOF else self._frames.popleft()

    async def write(self, frame: worker_pb2.SessionRequest) -> None:
        self._is_writing = True
        if self._sending is not None and not self._sending.done():
            await asyncio.wait([self._sending])
        if not self.is_open:
            raise asyncio.InvalidStateError("the session has ended")
        await self._parked.write(worker_pb2.ParkRequest(session=frame))
        self._is_writing = False

    async def done_writing(self) -> None:
        self.cancel()

    def cancel(self) -> None:
        if self.is_open:
            self.is_open, self._parked = False, None
            self._on_leave(self, is_writing=self._is_writing)
