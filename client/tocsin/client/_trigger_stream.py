"""Sends frequent and concurrent triggers over one stream to the leader of their shard.

A separate RPC costs both sides more than creating the run does. The stream opens on demand and
closes when idle, because a node has room for only so many. Triggers that wait together share a
message. A trigger whose outcome on the stream is uncertain is retried with `Router.call` under the
same request ID, which handles every kind of failure.

A stream outlives the call that has opened it, so it must not keep what belongs to that moment. It
has no caller's context, and it is replaced when the credentials change.
"""

import asyncio
import contextvars
import math
import time
from collections import deque

from tocsin._transport import link, retry
from tocsin._transport.channel import StreamBroken, open_triggers
from tocsin._transport.retry import Failure, Retry
from tocsin.v1 import job_pb2, run_pb2
lazy from tocsin._transport.channel import Pool, Router, TriggerStream

MESSAGE_TRIGGERS = 250  # maximum triggers in one message
# Above this, a message takes half of the queue, so that the next one can follow at once.
SHARE_MIN = 100
MESSAGE_BYTES = 1024 * 1024  # approximate maximum size of one message
UNANSWERED_MAX = 4  # maximum messages in flight
LARGE_BYTES = 256 * 1024  # a larger payload goes in a single call, which gives a clearer error
RECENT_S = 1.0  # a trigger this soon after another one uses the stream
IDLE_S = 3.0  # without a trigger, the stream is closed
CHECK_EVERY_S = 0.25  # for an idle or silent stream
REFUSED_PAUSE_S = 5.0  # of single calls, after a stream that no node has served
# A node passes a moved namespace's triggers on, and only a single call's answer names the owner.
LOCATE_EVERY_S = 10.0

# The outcome of a trigger: its run, its failure, or None if it needs a single call.
Outcome = run_pb2.Run | Failure | None
Request = job_pb2.TriggerJobRequest | job_pb2.TriggerJobLaterRequest
_Pending = tuple[Request, "asyncio.Future[Outcome]"]
type _Half = asyncio.Task[Failure | None]  # the task that reads a stream, or the one that writes it


class Triggers:
    """Sends a rare trigger as a single call, and the others on the stream."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._in_flight = 0
        self._batchers: dict[Pool, _Batcher] = {}
        # A stream ends with its loop, so it would not pay in a program with a loop for each call.
        self._last_loop: asyncio.AbstractEventLoop | None = None
        self._last_time = -math.inf  # when a trigger last succeeded, by that loop's clock

    async def trigger(self, request: Request, *, within: float) -> run_pb2.Run:
        """Triggers a job and returns its run. Raises the errors of `Router.call`."""
        since, loop = time.monotonic(), asyncio.get_running_loop()
        is_recent = loop is self._last_loop and loop.time() - self._last_time < RECENT_S
        outcome: Outcome = None
        self._in_flight += 1
        try:
            if (is_recent or self._in_flight > 1) and self._may_stream(request):
                await self._router.locate(request, within)
                if batcher := self._batcher_for(self._router.for_request(request), loop):
                    outcome = await batcher.ask(request, within - (time.monotonic() - since))
            if not isinstance(outcome, run_pb2.Run):
                outcome = await self._call(request, within=within, since=since, failed=outcome)
        finally:
            self._in_flight -= 1
        self._last_loop, self._last_time = loop, loop.time()
        return outcome

    async def _call(
        self, request: Request, *, within: float, since: float, failed: Failure | None
    ) -> run_pb2.Run:
        if isinstance(request, job_pb2.TriggerJobLaterRequest):
            later = await self._router.call(
                lambda s: s.jobs.TriggerJobLater, request, within=within, since=since, failed=failed
            )
            return later.run
        response = await self._router.call(
            lambda s: s.jobs.TriggerJob, request, within=within, since=since, failed=failed
        )
        return response.run

    async def close(self) -> None:
        """Closes the streams. Their pending triggers continue as single calls."""
        batchers, self._batchers = self._batchers, {}
        self._last_loop = None
        for batcher in batchers.values():
            if batcher.loop is asyncio.get_running_loop():
                await batcher.close()

    def _may_stream(self, request: Request) -> bool:
        """A repeated request ID needs a single call, which carries its first send time.

        So does a handler's trigger, which carries its lease.
        """
        if self._router.caller.lease():
            return False
        return request.ByteSize() <= LARGE_BYTES and self._router.caller.begins(request.request_id)

    def _batcher_for(self, pool: Pool, loop: asyncio.AbstractEventLoop) -> _Batcher | None:
        """None during the pause after a refusal."""
        batcher = self._batchers.get(pool)
        if batcher is not None and batcher.loop is loop:
            if not batcher.over:
                return batcher
            if loop.time() < batcher.refused_time + REFUSED_PAUSE_S:
                return None
        batcher = self._batchers[pool] = _Batcher(self._router, pool, loop)
        return batcher


class _Batcher:
    """The trigger stream to one shard's leader. It reconnects as needed, and ends when idle."""

    def __init__(self, router: Router, pool: Pool, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.over = False
        self.refused_time = -math.inf  # when it ended, if its last stream was never answered
        self._router = router
        self._pool = pool
        self._queue: deque[_Pending] = deque()
        self._sent: dict[int, list[_Pending]] = {}  # by message number
        self._seq = 0
        self._answered = False  # the current stream has had a response
        self._heard_time = 0.0  # the last response, or the first send after an idle period
        self._located_time = loop.time()
        self._wake = asyncio.Event()
        self._retry = Retry()
        self._task = loop.create_task(self._run(), context=contextvars.Context())

    async def ask(self, request: Request, within: float) -> Outcome:
        answer: asyncio.Future[Outcome] = self.loop.create_future()
        self._queue.append((request, answer))
        self._wake.set()
        if self._heard_time - self._located_time > LOCATE_EVERY_S:
            self._located_time = self._heard_time
            self._router.doubt(request)
        timer = self.loop.call_later(within, self._expire, answer)
        try:
            return await answer
        finally:
            timer.cancel()

    def _expire(self, answer: asyncio.Future[Outcome]) -> None:
        node = self._pool.pick()
        late = Failure(node, self._pool.nodes[node], "DEADLINE_EXCEEDED")
        # A trigger in flight may still succeed, so earlier streams' failures do not apply.
        refused = self._retry.failures if not self._sent else []
        _settle(answer, refused[-1] if refused else late)

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        avoid: str | None = None
        try:
            # It ends once every caller has its outcome, has given up, or has gone to another shard.
            while not all(answer.done() for _, answer in self._queue):
                failure = await self._serve(await self._pool.choose(avoid))
                if failure is None:
                    avoid = None
                    continue
                # The reason is no guide, because gRPC can lose the status of a quick refusal.
                self.refused_time = -math.inf if self._answered else self.loop.time()
                if failure.reason == "OVERLOADED":
                    return  # the node is overloaded, but may still accept single calls
                again = self._retry.next(failure)
                if again is None:
                    return  # single calls will get the same error and raise it
                avoid = self._pool.take_hint(failure, again)
                await self._pause(again.pause)
        finally:
            self.over = True
            for _, answer in self._queue:
                _settle(answer, None)

    async def _pause(self, seconds: float) -> None:
        """Waits for the next try. Triggers whose namespace has moved continue as single calls."""
        by_namespace: dict[str, list[_Pending]] = {}
        for pending in self._queue if self._router.is_sharded else ():
            by_namespace.setdefault(pending[0].name.rpartition("/")[0], []).append(pending)
        for waiting in by_namespace.values():
            self._router.doubt(waiting[0][0])
        await asyncio.sleep(seconds)
        for waiting in by_namespace.values():
            if self._router.for_request(waiting[0][0]) is not self._pool:
                for _, answer in waiting:
                    _settle(answer, None)

    async def _serve(self, node: str) -> Failure | None:
        """Uses a stream to one node until it ends. Returns its failure, if it had one."""
        self._answered = False
        self._heard_time = self.loop.time()
        self.refused_time = -math.inf
        stream = open_triggers(self._pool, node)
        stream.suspects_silence = False  # It is silent whenever no trigger is outstanding.
        reading = self.loop.create_task(self._read(stream))
        writing = self.loop.create_task(self._write(stream, reading))
        failure: Failure | None = stream.failure("CANCELLED", "the client was closed")
        try:
            failure = await self._supervise(stream, reading, writing)
        finally:
            stream.cancel()
            reading.cancel()
            writing.cancel()
            await asyncio.gather(reading, writing, return_exceptions=True)
            self._hand_back(stream, failure)
        return failure

    async def _supervise(self, stream: TriggerStream, *tasks: _Half) -> Failure | None:
        """Waits until reading or writing ends, or the stream has been idle or silent for too long.

        It checks by itself, so that a message needs no timer.
        """
        while True:
            check_time = self.loop.time() + CHECK_EVERY_S
            await asyncio.wait(tasks, timeout=CHECK_EVERY_S, return_when=asyncio.FIRST_COMPLETED)
            if ended := next((task for task in tasks if task.done()), None):
                return ended.result()
            silent_s = self.loop.time() - self._heard_time
            if not self._sent:
                if silent_s >= IDLE_S and not self._queue:
                    return None
            elif silent_s >= retry.TRY_TIMEOUT and not stream.reaches_live_leader():
                return stream.failure("DEADLINE_EXCEEDED", "the node stopped responding")
            elif silent_s >= link.SUSPECT_AFTER and self.loop.time() - check_time <= link.OWN_LAG:
                stream.suspect()

    async def _write(self, stream: TriggerStream, reading: _Half) -> Failure | None:
        """Sends the queued triggers. Returns None if the stream must merely be replaced."""
        while True:
            while not self._queue:
                await self._woken()
            if not self._sent and (reason := stream.unneeded_relay()):
                return reason
            if stream.has_old_credentials():
                while self._sent:
                    await self._woken()
                return None
            if failure := await stream.confirm_schema():
                return failure
            if reading.done():
                break
            if (message := self._next_message(stream)) is None:
                await self._woken()
                continue
            try:
                await stream.write(message)
            except StreamBroken:
                break
        return await reading  # the reader gets the cause

    async def _woken(self) -> None:
        """Waits for a new trigger, or for a response that queued triggers wait behind."""
        self._wake.clear()
        await self._wake.wait()

    def _next_message(self, stream: TriggerStream) -> job_pb2.StreamTriggersRequest | None:
        """Batches queued triggers. A new stream sends only one message until it is answered."""
        if len(self._sent) >= (UNANSWERED_MAX if self._answered else 1):
            return None
        message = job_pb2.StreamTriggersRequest(seq=self._seq + 1)
        asked: list[_Pending] = []
        size_bytes = 0
        most = min(MESSAGE_TRIGGERS, max(SHARE_MIN, len(self._queue) // 2))
        while self._queue and len(asked) < most and size_bytes < MESSAGE_BYTES:
            request, answer = self._queue.popleft()
            if answer.done():
                continue  # its caller has given up
            # A batched trigger has the fields of both single calls, under the same numbers.
            trigger = message.triggers.add()
            size_bytes += trigger.MergeFromString(request.SerializeToString())
            if stream.may_carry(trigger):
                asked.append((request, answer))
            else:  # A single call reports which field the node lacks.
                del message.triggers[-1]
                _settle(answer, None)
        if not asked:
            return None
        if not self._sent:
            self._heard_time = self.loop.time()
        self._seq += 1
        self._sent[self._seq] = asked
        return message

    async def _read(self, stream: TriggerStream) -> Failure | None:
        """Passes results to the waiting callers, and returns the failure that ended the stream."""
        try:
            while (response := await stream.read()) is not None:
                self._heard_time = self.loop.time()
                self._answered = True
                elsewhere: Failure | None = None
                for asked, result in zip(
                    self._sent.pop(response.seq, ()), response.results, strict=False
                ):
                    if result.HasField("run"):
                        _settle(asked[1], result.run)
                        continue
                    refused = self._pool.refused(stream.node, result.status)
                    if retry.is_leaderless(refused):
                        elsewhere = refused
                        self._queue.append(asked)
                    elif refused.code == "INVALID_ARGUMENT" or refused.reason.startswith("SCHEMA_"):
                        # The first error names a place in the batch, and a single call gets a clear
                        # one. It may also need an older schema than this shard refused.
                        _settle(asked[1], None)
                    else:
                        _settle(asked[1], refused)
                if elsewhere is not None:
                    return elsewhere
                self._retry.succeeded()
                if self._queue:
                    self._wake.set()
        except StreamBroken as broken:
            return broken.failure
        if self._answered and not self._sent:
            return None  # The node has found the stream idle.
        return stream.failure("UNAVAILABLE", "the node ended the stream")

    def _hand_back(self, stream: TriggerStream, failure: Failure | None) -> None:
        """Requeues unanswered triggers if they certainly had no effect, or else fails them."""
        open_ = [asked for sent in self._sent.values() for asked in sent]
        self._sent.clear()
        if failure is None or (not self._answered and not failure.may_have_taken_effect):
            self._queue.extendleft(reversed(open_))
            return
        if failure.reason or failure.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
            # The error is about the stream or another trigger, so it must not be final for these.
            failure = stream.failure("UNAVAILABLE", f"the stream ended: {failure.summary()}")
        for _, answer in open_:
            _settle(answer, failure)


def _settle(answer: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not answer.done():
        answer.set_result(outcome)
