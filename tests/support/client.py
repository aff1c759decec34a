"""Nodes for the client's tests: real gRPC servers whose behaviour a test scripts."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import grpc
import pytest
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from tests.support import async_waiting
from tocsin import Worker
from tocsin.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    job_pb2_grpc,
    queue_pb2_grpc,
    run_pb2_grpc,
    worker_pb2,
    worker_pb2_grpc,
)
from tocsin.worker._attempts import _drain

PATIENCE = 20.0  # seconds that a condition may take before a test fails


def _as_items(successes: Any) -> Iterator[worker_pb2.Completions.Item]:
    results = successes.results or [b""] * len(successes.runs)
    for run, token, result in zip(successes.runs, successes.fencing_tokens, results, strict=True):
        lease = worker_pb2.Lease(run=run, fencing_token=token)
        yield worker_pb2.Completions.Item(lease=lease, result=result)


class Stream:
    """The node's end of one worker session.

    While `acknowledges` is set, it acknowledges heartbeats and confirms assignments.
    """

    def __init__(self) -> None:
        self.frames: list[worker_pb2.SessionRequest] = []
        self.acknowledges = True
        self.pace: worker_pb2.Pace | None = None  # in those acknowledgements
        self.ended = asyncio.Event()
        self.refusal: Callable[[Any], Awaitable[None]] | None = None
        self._unconfirmed: dict[int, set[int]] = {}  # fencing tokens, by `Assignments.seq`
        self._changed = asyncio.Event()
        self._out: asyncio.Queue[worker_pb2.SessionResponse | None] = asyncio.Queue()

    def send(self, **message: Any) -> None:
        self.send_frame(worker_pb2.SessionResponse(**message))

    def send_frame(self, frame: worker_pb2.SessionResponse) -> None:
        self._out.put_nowait(frame)

    def end(self) -> None:
        self._out.put_nowait(None)

    def refuse(self, *arguments: Any, **options: Any) -> None:
        """Ends the stream with an error. It takes the arguments of `refuse`."""
        self.refusal = lambda context: refuse(context, *arguments, **options)
        self.end()

    def welcome(self, node_id: str = "n1", **fields: Any) -> None:
        fields.setdefault("heartbeat_interval", Duration(seconds=1))
        fields.setdefault("term", 1)
        fields |= {"reads_groups": True, "sends_confirmations": True}
        self.send(welcome=worker_pb2.Welcome(node_id=node_id, **fields))

    def assign(self, *items: worker_pb2.Assignments.Item, seq: int = 1) -> None:
        self._unconfirmed[seq] = {item.lease.fencing_token for item in items}
        self.send(assignments=worker_pb2.Assignments(seq=seq, items=items))

    def confirm(self, *tokens: int) -> None:
        self.send(confirmed=worker_pb2.Confirmed(fencing_tokens=tokens))

    def acknowledge(
        self,
        lease: worker_pb2.Lease,
        outcome: int = worker_pb2.COMPLETION_OUTCOME_APPLIED,
    ) -> None:
        item = worker_pb2.CompletionAcks.Item(lease=lease, outcome=outcome)  # type: ignore[arg-type]
        self.send(completion_acks=worker_pb2.CompletionAcks(seq=1, items=[item]))

    async def until(self, condition: Callable[[], Any]) -> Any:
        """Waits until the frames so far meet a condition, and returns what it found."""
        async with asyncio.timeout(PATIENCE):
            while not (found := condition()):
                self._changed.clear()
                await self._changed.wait()
        return found

    async def frame(self, kind: str) -> Any:
        """The first frame of a kind."""
        return await self.until(lambda: next(iter(self.of_kind(kind)), None))

    def of_kind(self, kind: str) -> list[Any]:
        return [getattr(frame, kind) for frame in self.frames if frame.HasField(kind)]

    def reports(self) -> dict[tuple[str, int], worker_pb2.Completions.Item]:
        """Each report as an item, also if it came in a frame's group of successes."""
        return {
            (item.lease.run, item.lease.fencing_token): item
            for frame in self.of_kind("completions")
            for item in (*frame.items, *_as_items(frame.successes))
        }

    def credits(self) -> list[worker_pb2.Credit]:
        """The credits so far, whether they had their own frames or came with reports."""
        holders = [
            frame.completions if frame.HasField("completions") else frame for frame in self.frames
        ]
        return [each.credit for each in holders if each.HasField("credit")]

    async def report(self, run: str, token: int) -> worker_pb2.Completions.Item:
        found: worker_pb2.Completions.Item = await self.until(
            lambda: self.reports().get((run, token))
        )
        return found

    async def credit(self, slots: int, seq: int) -> None:
        await self.until(
            lambda: any(
                credit.slots == slots and credit.seen_assign_seq == seq
                for credit in self.credits()[-1:]
            )
        )

    async def serve(
        self, requests: AsyncIterator[worker_pb2.SessionRequest]
    ) -> AsyncIterator[worker_pb2.SessionResponse]:
        reader = asyncio.create_task(self._read(requests))
        try:
            while (frame := await self._out.get()) is not None:
                yield frame
        finally:
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)
            self.ended.set()

    async def _read(self, requests: AsyncIterator[worker_pb2.SessionRequest]) -> None:
        async for frame in requests:
            self.take(frame)
        self.end()

    def take(self, frame: worker_pb2.SessionRequest) -> None:
        self.frames.append(frame)
        if self.acknowledges and frame.HasField("heartbeat"):
            self.send(
                heartbeat_ack=worker_pb2.HeartbeatAck(seq=frame.heartbeat.seq, pace=self.pace)
            )
        self._confirm_assignments()
        self._changed.set()

    def _confirm_assignments(self) -> None:
        """Confirms the leases of the assignments that a credit has acknowledged."""
        is_expected = self.acknowledges and self.frames[0].hello.reads_confirmations
        if not (is_expected and self._unconfirmed):
            return
        seen = max((credit.seen_assign_seq for credit in self.credits()), default=0)
        for seq in [seq for seq in self._unconfirmed if seq <= seen]:
            self.confirm(*self._unconfirmed.pop(seq))


class Standby:
    """The node's end of a standby. Its sessions are handed to the test as any others are."""

    def __init__(self, node: Node) -> None:
        self.sessions: list[Stream] = []
        self.leave_count = 0  # of the worker
        self.is_open = True
        self._node = node
        self._out: asyncio.Queue[worker_pb2.ParkResponse] = asyncio.Queue()
        self.call(0)

    def call(self, term: int) -> None:
        response = worker_pb2.StandbyResponse(node_id=self._node.id, call_term=term)
        self._out.put_nowait(worker_pb2.ParkResponse(standby=response))

    async def serve(self, requests: Any) -> AsyncIterator[worker_pb2.ParkResponse]:
        self._node.standbys.append(self)
        reader = asyncio.create_task(self._read(requests))
        try:
            while True:
                yield await self._out.get()
        finally:
            self.is_open = False
            reader.cancel()

    async def _read(self, requests: AsyncIterator[worker_pb2.ParkRequest]) -> None:
        async with asyncio.TaskGroup() as tasks:
            async for frame in requests:
                if frame.session.HasField("hello"):
                    self.sessions.append(Stream())
                    self._node.streams.put_nowait(self.sessions[-1])
                    tasks.create_task(self._write(self.sessions[-1]))
                if frame.HasField("session"):
                    self.sessions[-1].take(frame.session)
                elif frame.HasField("leave"):
                    self.leave_count += 1
                    self.sessions[-1].end()

    async def _write(self, session: Stream) -> None:
        while (frame := await session._out.get()) is not None:
            self._out.put_nowait(worker_pb2.ParkResponse(session=frame))
        self._out.put_nowait(worker_pb2.ParkResponse(leave=worker_pb2.Leave()))


class Node:
    """One node: worker sessions are handed to the test; unary calls go to `answer`."""

    def __init__(self, node_id: str) -> None:
        self.id = node_id
        self.address = ""
        self.leader_id = ""  # in its status
        self.calls: list[Any] = []
        # Kept apart, because a client also asks for the status whenever a call is slow.
        self.status_calls: list[Any] = []
        self.streams: asyncio.Queue[Stream] = asyncio.Queue()
        self.standbys: list[Standby] = []
        self.answer: Callable[[Any, Any], Awaitable[Any]] | None = None
        self.watch: Callable[[Any, Any], AsyncIterator[Any]] | None = None
        self.triggers: Callable[[Any, Any], AsyncIterator[Any]] | None = None
        self._server: grpc.aio.Server | None = None

    async def start(self, port: int = 0) -> None:
        server = grpc.aio.server()
        worker_pb2_grpc.add_WorkerServiceServicer_to_server(_Workers(self), server)  # type: ignore[no-untyped-call]
        job_pb2_grpc.add_JobServiceServicer_to_server(_Jobs(self), server)  # type: ignore[no-untyped-call]
        run_pb2_grpc.add_RunServiceServicer_to_server(_Runs(self), server)  # type: ignore[no-untyped-call]
        queue_pb2_grpc.add_QueueServiceServicer_to_server(_Queues(self), server)  # type: ignore[no-untyped-call]
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(_Cluster(self), server)  # type: ignore[no-untyped-call]
        bound = server.add_insecure_port(f"127.0.0.1:{port}")
        self.address = f"127.0.0.1:{bound}"
        await server.start()
        self._server = server

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(None)
            self._server = None

    async def accept(self) -> Stream:
        """The next worker session, with its Hello received."""
        async with asyncio.timeout(PATIENCE):
            stream = await self.streams.get()
        await stream.frame("hello")
        return stream


class _Workers(worker_pb2_grpc.WorkerServiceServicer):
    def __init__(self, node: Node) -> None:
        self.node = node

    async def Session(self, request_iterator: Any, context: Any) -> AsyncIterator[Any]:  # type: ignore[override]  # noqa: N802
        stream = Stream()
        self.node.streams.put_nowait(stream)
        async for frame in stream.serve(request_iterator):
            yield frame
        if stream.refusal:
            await stream.refusal(context)

    async def Park(self, request_iterator: Any, context: Any) -> AsyncIterator[Any]:  # type: ignore[override]  # noqa: N802
        async for frame in Standby(self.node).serve(request_iterator):
            yield frame

    async def ListWorkers(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)


async def _answered(node: Node, request: Any, context: Any) -> Any:
    node.calls.append(request)
    assert node.answer is not None, "the test calls a node that it gave no answer"
    return await node.answer(request, context)


class _Jobs(job_pb2_grpc.JobServiceServicer):
    def __init__(self, node: Node) -> None:
        self.node = node

    async def CreateJob(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def GetJob(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def ListJobs(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def UpdateJob(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def ApplyJobs(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def TriggerJobs(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def TriggerJob(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def StreamTriggers(self, request_iterator: Any, context: Any) -> AsyncIterator[Any]:  # type: ignore[override]  # noqa: N802
        if self.node.triggers is None:  # as a node that is older than this call
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
            return
        async for message in self.node.triggers(request_iterator, context):
            yield message


class _Runs(run_pb2_grpc.RunServiceServicer):
    def __init__(self, node: Node) -> None:
        self.node = node

    async def GetRun(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def GetUpstream(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def CancelRuns(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def RetryRuns(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def WatchRuns(self, request: Any, context: Any) -> AsyncIterator[Any]:  # type: ignore[override]  # noqa: N802
        self.node.calls.append(request)
        assert self.node.watch is not None, "the test watches a node that it gave no script"
        async for message in self.node.watch(request, context):
            yield message


class _Queues(queue_pb2_grpc.QueueServiceServicer):
    def __init__(self, node: Node) -> None:
        self.node = node

    async def ListQueues(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def GetQueue(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def UpdateQueue(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def PauseQueue(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def ResumeQueue(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)

    async def DeleteQueue(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        return await _answered(self.node, request, context)


class _Cluster(cluster_pb2_grpc.ClusterServiceServicer):
    def __init__(self, node: Node) -> None:
        self.node = node

    async def GetStatus(self, request: Any, context: Any) -> Any:  # type: ignore[override]  # noqa: N802
        self.node.status_calls.append(request)
        return cluster_pb2.GetStatusResponse(
            cluster_id="test", node_id=self.node.id, leader_id=self.node.leader_id
        )


async def refuse(
    context: Any,
    code: grpc.StatusCode,
    reason: str,
    message: str = "refused",
    *,
    retry_after: float | None = None,
    field: str | None = None,
    hint: str = "",
    leader: Node | None = None,
    **metadata: str,
) -> None:
    """Ends a call as a node does: status, ErrorInfo, and what else belongs to it."""
    details = [error_details_pb2.ErrorInfo(reason=reason, domain="tocsin.v1", metadata=metadata)]
    if retry_after is not None:
        wait = Duration()
        wait.FromNanoseconds(int(retry_after * 1e9))
        details.append(error_details_pb2.RetryInfo(retry_delay=wait))
    if field is not None:
        violation = error_details_pb2.BadRequest.FieldViolation(field=field, description=hint)
        details.append(error_details_pb2.BadRequest(field_violations=[violation]))
    packed = []
    for detail in details:
        holder = AnyMessage()
        holder.Pack(detail)
        packed.append(holder)
    status = status_pb2.Status(code=code.value[0], message=message, details=packed)
    trailing = list(rpc_status.to_status(status).trailing_metadata)
    if leader is not None:
        trailing += [("tocsin-leader-id", leader.id), ("tocsin-leader-address", leader.address)]
    await context.abort(code, message, tuple(trailing))


def item(
    run: str,
    token: int,
    handler: str = "work",
    *,
    payload: bytes = b"",
    lease_seconds: float = 30.0,
    timeout_seconds: float = 60.0,
    covers_count: int = 0,
) -> worker_pb2.Assignments.Item:
    """An assignment, as the leader sends it."""
    lease_duration, attempt_timeout = Duration(), Duration()
    lease_duration.FromNanoseconds(int(lease_seconds * 1e9))
    attempt_timeout.FromNanoseconds(int(timeout_seconds * 1e9))
    return worker_pb2.Assignments.Item(
        lease=worker_pb2.Lease(run=run, attempt=1, fencing_token=token),
        handler=handler,
        queue="default",
        payload=payload,
        idempotency_key=f"{run}#7",
        lease_duration=lease_duration,
        attempt_timeout=attempt_timeout,
        max_attempts=3,
        covers_count=covers_count,
    )


class Served:
    """A worker that serves on the test's loop."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.task = asyncio.create_task(worker.serve())

    async def finished(self) -> None:
        async with asyncio.timeout(PATIENCE):
            await self.task


class Kit:
    """What the tests here need, in one fixture: test modules cannot import each other."""

    Node, Stream, PATIENCE = Node, Stream, PATIENCE
    refuse, item = staticmethod(refuse), staticmethod(item)

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.served: list[Served] = []

    async def node(self, node_id: str = "n1") -> Node:
        node = Node(node_id)
        await node.start()
        self.nodes.append(node)
        return node

    def serve(self, worker: Worker) -> Served:
        served = Served(worker)
        self.served.append(served)
        return served

    async def until(self, condition: Callable[[], Any]) -> Any:
        """Waits for what other threads bring about."""
        return await async_waiting.until(condition, within_s=PATIENCE, every_s=0.005)

    async def close(self) -> None:
        for served in self.served:
            if not served.task.done():
                served.task.cancel()
        await asyncio.gather(*(served.task for served in self.served), return_exceptions=True)
        for node in self.nodes:
            await node.stop()


@pytest.fixture
async def kit(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Kit]:
    kit = Kit()
    yield kit
    # Most tests end with reports that they never acknowledge, which a worker waits for.
    monkeypatch.setattr(_drain, "ABORT_WITHIN", 0.02)
    await kit.close()
