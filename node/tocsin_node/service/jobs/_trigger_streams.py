"""StreamTriggers: reads the messages of each stream, and answers several at a time.

A node has room for only so many streams. The Python client closes an idle one, but cannot while its
process is frozen or its event loop is not running. So the node ends an idle stream too.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import AsyncIterable, AsyncIterator
from typing import Any, Protocol

from tocsin.v1 import job_pb2
from tocsin_node.admission import RequestError, refuse_field
from tocsin_node.core import shares
from tocsin_node.replica import Replica
from tocsin_node.runtime.tasks import cancel_and_wait, spawn
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.jobs._triggers import PART_TRIGGERS, Triggers
from tocsin_node.service.node_limit import NodeLimit, holder

UNANSWERED_MAX = 8  # a stream is not read while this many of its messages are unanswered
STREAMS_MAX = 1_000
IDLE_MAX_S = 60.0  # since a stream's last message; answering one takes much less

log = logging.getLogger(__name__)


class TriggerRouter(Protocol):
    """Routes the messages of trigger streams on a sharded cluster."""

    def applies(self, context: CallContext) -> bool: ...

    async def trigger(
        self, request: job_pb2.StreamTriggersRequest, context: CallContext
    ) -> job_pb2.StreamTriggersResponse: ...


class TriggerStreams(ServiceBase):
    """The open trigger streams of one replica."""

    def __init__(self, replica: Replica, triggers: Triggers) -> None:
        super().__init__(replica)
        self.router: TriggerRouter | None = None
        self._triggers = triggers
        self._streams: set[asyncio.Task[Any]] = set()  # the tasks that serve streams
        self._limit = NodeLimit(replica, shares.TRIGGER_STREAMS, STREAMS_MAX)
        self._closed = False

    def close(self) -> None:
        """Ends the streams so that the server can stop. Messages already read are answered."""
        self._closed = True
        for stream in self._streams:
            stream.cancel()

    async def StreamTriggers(  # noqa: N802
        self, request_iterator: AsyncIterable[job_pb2.StreamTriggersRequest], context: CallContext
    ) -> None:
        if self._closed:
            raise _stopping()
        # The client chooses between a call and the stream, which the access log need not show.
        context.action = "TriggerJob"
        with self._limit.hold(holder(context.caller)):
            await self._serve(request_iterator, context)

    async def _serve(
        self, requests: AsyncIterable[job_pb2.StreamTriggersRequest], context: CallContext
    ) -> None:
        stream = asyncio.current_task()
        assert stream is not None, "calls are served by tasks"
        self._streams.add(stream)
        answers: set[asyncio.Task[None]] = set()
        try:
            await self._fresh(False, context)  # raises unless this node is the leader
            with contextlib.suppress(TimeoutError):
                await self._take(aiter(requests), context, answers)
        except asyncio.CancelledError:
            if not self._closed:
                raise  # the caller disconnected
            stream.uncancel()
            while answers:
                await asyncio.wait(answers)
            raise _stopping() from None
        finally:
            self._streams.discard(stream)
            await cancel_and_wait(*answers)

    async def _take(
        self,
        requests: AsyncIterator[job_pb2.StreamTriggersRequest],
        context: CallContext,
        answers: set[asyncio.Task[None]],
    ) -> None:
        """Reads a stream to its end, and answers up to `UNANSWERED_MAX` messages concurrently.

        Raises:
            TimeoutError: the caller has stopped sending messages, or reading their answers.
        """
        turn = asyncio.Lock()  # serializes writes to the stream
        while True:
            async with asyncio.timeout(IDLE_MAX_S):
                request = await anext(requests, None)
            if request is None:
                break
            if not 1 <= len(request.triggers) <= PART_TRIGGERS:
                count = f"{len(request.triggers)} triggers"
                raise refuse_field("triggers", count, f"1 to {PART_TRIGGERS}")
            if len(answers) >= UNANSWERED_MAX:
                async with asyncio.timeout(IDLE_MAX_S):
                    await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED)
            answering = self._answer(request, context, turn)
            # `_over` logs a failure of this task.
            answer = spawn(answering, "answering triggers", expected=(Exception,))
            answers.add(answer)
            answer.add_done_callback(functools.partial(_over, answers))
        async with asyncio.timeout(IDLE_MAX_S):
            while answers:
                await asyncio.wait(answers)

    async def _answer(
        self, request: job_pb2.StreamTriggersRequest, context: CallContext, turn: asyncio.Lock
    ) -> None:
        """Triggers the runs of one stream message, and writes their results."""
        if self.router is not None and self.router.applies(context):
            response = await self.router.trigger(request, context)
        else:
            response = await self._triggers.answer_message(request, context)
        async with turn:
            await context.write(response)


def _stopping() -> RequestError:
    return RequestError("SHUTTING_DOWN", "this node is stopping; try another node")


def _over(answers: set[asyncio.Task[None]], answer: asyncio.Task[None]) -> None:
    answers.discard(answer)
    if not answer.cancelled() and (error := answer.exception()) is not None:
        # The stream is ending, and the caller will retry.
        log.info("could not send a trigger response: %s", error)
