"""Serves a Park stream: a standby that carries the worker's session whenever it sends a Hello.

Between sessions, the node knows the worker only as a standby, which has no credit and renews no
lease. Each side ends each session with one Leave, so the frames of two sessions never mix. An error
ends the whole stream.

gRPC allows a stream one read and one write at a time, and cannot resume a cancelled read.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterable, AsyncIterator
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from google.protobuf.message import Message

from tocsin.v1 import worker_pb2
from tocsin_node.admission import refuse_field
from tocsin_node.leader.dispatch.standbys import Standby
from tocsin_node.runtime.tasks import cancel_and_wait, spawn
from tocsin_node.service.context import CallContext
from tocsin_node.service.workers.stream import first_frame

if TYPE_CHECKING:
    from tocsin_node.service.workers.service import WorkerService


class ParkedStream:
    """One Park stream. While it is parked, its only task is the RPC's, which waits for a Hello."""

    def __init__(
        self,
        service: WorkerService,
        requests: AsyncIterable[worker_pb2.ParkRequest],
        context: CallContext,
    ) -> None:
        self._service = service
        self._requests = aiter(requests)
        self._context = context
        self._writing = asyncio.Lock()
        self._announcement: worker_pb2.StandbyResponse | None = None  # not yet written
        self._announcing: asyncio.Task[None] | None = None
        self._is_removed = False  # from the node's standbys
        self._parked: asyncio.Timeout | None = None  # interrupts the wait between sessions
        self._awaits_leave = False  # of the worker, for the latest session
        self._is_reading = False  # the session's task waits for a frame
        self._reader: asyncio.Task[None] | None = None  # that task, if its session has ended

    async def run(self) -> None:
        """Serves the stream to its end.

        Raises:
            RequestError: the standby was refused, or a session ended with an error.
        """
        first = await first_frame(self._requests)
        if first is None:
            return
        if not first.HasField("standby"):
            raise refuse_field("msg", first.WhichOneof("msg"), "standby as the first frame")
        standbys = self._service.standbys
        standby = standbys.admit(first.standby, self._context)
        del first  # A Hello can be large, and the stream can last for months.
        if standby is None:
            return
        try:
            with standbys.hold(standby, self._context, self._follow):
                self._follow(standby)
                while hello := await self._next_hello():
                    await self._serve_session(hello)
        finally:
            await cancel_and_wait(*filter(None, [self._reader, self._announcing]))

    def _follow(self, standby: Standby) -> None:
        """Passes a call on to the worker. If the standby was removed, ends it between sessions."""
        if self._service.standbys.is_held(standby):
            self._announcement = self._service.standbys.response(standby)
            if self._announcing is None:
                # A write fails if the worker has disconnected, which also ends `run`.
                work = self._announce()
                self._announcing = spawn(work, "calling a worker", expected=(Exception,))
        else:
            self._is_removed = True
            if self._parked is not None and not self._parked.expired():
                self._parked.reschedule(0)

    async def _announce(self) -> None:
        while self._announcement is not None:
            frame, self._announcement = worker_pb2.ParkResponse(standby=self._announcement), None
            await self._write(frame)
        self._announcing = None

    async def _next_hello(self) -> worker_pb2.SessionRequest | None:
        """Waits for the first frame of a session. None means that the stream must end."""
        if self._is_removed:
            return None
        frame = None
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as self._parked:
                    await self._skip_to_leave()
                    frame = await anext(self._requests, None)
        finally:
            self._parked = None
        if frame is None:
            return None
        if not frame.session.HasField("hello"):
            raise refuse_field("msg", frame.WhichOneof("msg"), "hello while the stream is parked")
        return frame.session

    async def _skip_to_leave(self) -> None:
        """Discards what the worker sent before it learned that its session had ended."""
        if self._reader is not None:
            await self._reader
            self._reader = None
        while self._awaits_leave:
            await self._service.time_slice.admit()
            await self._read()

    async def _serve_session(self, hello: worker_pb2.SessionRequest) -> None:
        self._awaits_leave = True
        self._context.check_access()
        await self._service.serve_session(
            self._session_frames(hello),
            replace(self._context, write=self._write_in_session),
            keep_reader=self._keep_reader,
        )
        await self._write(worker_pb2.ParkResponse(leave=worker_pb2.Leave()))

    async def _session_frames(
        self, hello: worker_pb2.SessionRequest
    ) -> AsyncIterator[worker_pb2.SessionRequest]:
        yield hello
        while (frame := await self._read()) is not None and self._reader is None:
            yield frame

    async def _read(self) -> worker_pb2.SessionRequest | None:
        """Returns the session's next frame, or None if the worker has left it."""
        self._is_reading = True
        try:
            frame = await anext(self._requests, None)
        finally:
            self._is_reading = False
        if frame is None or frame.HasField("leave"):
            self._awaits_leave = False
            return None
        if not frame.HasField("session"):
            raise refuse_field("msg", frame.WhichOneof("msg"), "session or leave during a session")
        return frame.session

    def _keep_reader(self, task: asyncio.Task[None]) -> bool:
        """Lets the task of an ended session finish its read, which would otherwise be cancelled."""
        if self._is_reading:
            self._reader = task
        return self._is_reading

    async def _write_in_session(self, frame: Message) -> None:
        session = cast("worker_pb2.SessionResponse", frame)
        await self._write(worker_pb2.ParkResponse(session=session))

    async def _write(self, frame: worker_pb2.ParkResponse) -> None:
        async with self._writing:
            await self._context.write(frame)
