"""The costliest valid frames of a worker's session, for leases that the worker holds."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from bench.largest.calls import HELLO
from bench.largest.team import BATCH, Fields, Team, job, short_names
from tocsin import _parts
from tocsin.v1 import worker_pb2
from tocsin_node.leader.dispatch import features
from tocsin_node.service.methods import PATH_PREFIX

METHOD = "WorkerService/Session"
LEASES_MAX = 10_000
_ANSWERS = {
    "hello": "welcome",
    "heartbeat": "heartbeat_ack",
    "completions": "completion_acks",
    "checkpoints": "checkpoint_acks",
}
MEASURED_SEQ = 1_000_000

Leases = Sequence[worker_pb2.Lease]


class Frame(NamedTuple):
    """A row of the benchmark.

    Attributes:
        kind: the field of `SessionRequest`.
        job: further fields of the job whose runs are leased.
    """

    kind: str
    shape: str
    lease_count: int
    fields: Callable[[Leases], Fields]
    job: Fields = {}  # noqa: RUF012 - never changed
    dependant_count: int = 0


def _each(**fields: Any) -> Callable[[Leases], Fields]:
    def frame(leases: Leases) -> Fields:
        return {"seq": MEASURED_SEQ, "items": [{"lease": each, **fields} for each in leases]}

    return frame


def _heartbeat(leases: Leases) -> Fields:
    stopping = [
        {"lease": each, "message": "m" * 1_024, "stack": "s" * 8_192} for each in leases[:32]
    ]
    return _each(progress=0.5)(leases) | {"stopping": stopping}


def _successes(leases: Leases) -> Fields:
    runs, tokens = [each.run for each in leases], [each.fencing_token for each in leases]
    chunks = [
        {"run": each.run, "fencing_token": each.fencing_token, "data": b"x" * 1_100, "last": True}
        for each in leases[:200]
    ]
    successes = {"runs": runs, "fencing_tokens": tokens, "results": [b"x" * 3_600] * len(runs)}
    return {"seq": MEASURED_SEQ, "successes": successes, "logs": {"chunks": chunks}}


_CREDIT = {"slots": 10_000, "prefetch": 1, "prefetch_handlers": HELLO["handlers"]}
_CONTROLS = {"kind": "Boom", "message": "\x01\r" * 1_900}
_LISTED = {"parts": {"names": list(_parts.LISTED)}}

FRAMES = (
    Frame("hello", "10,000 leases", LEASES_MAX, lambda leases: HELLO | {"held": leases}),
    Frame("credit", "1,000 handlers", 1, lambda leases: _CREDIT),
    Frame("heartbeat", "10,000 leases", LEASES_MAX, _heartbeat),
    Frame("drain", "10,000 leases", LEASES_MAX, lambda leases: {"reason": "r" * 256}),
    Frame("checkpoints", "1,000 of 3.9 kB", BATCH, _each(data=b"x" * 3_900)),
    Frame("completions", "1,000 results and 200 logs", BATCH, _successes),
    Frame("completions", "1,000 errors of control characters", BATCH, _each(error=_CONTROLS)),
    Frame(
        "completions",
        "10 successes with 1,000 dependants",
        10,
        _each(result=b""),
        dependant_count=1_000,
    ),
    Frame("completions", "1,000 releases", BATCH, _each(released=True)),
    Frame(
        "completions",
        "75 lists of 10,000",
        75,
        _each(parts={"names": short_names(10_000)}),
        _LISTED,
    ),
)


class Session:
    """A worker's stream, which sends empty heartbeats so that it stays open."""

    def __init__(self, team: Team) -> None:
        read = worker_pb2.SessionResponse.FromString
        open_stream = team.channel.stream_stream(PATH_PREFIX + METHOD, None, read)
        self._call = open_stream(metadata=team.metadata)
        self._writing = asyncio.Lock()
        self._beating: asyncio.Task[None] | None = None

    def close(self) -> None:
        if self._beating is not None:
            self._beating.cancel()
        self._call.cancel()

    async def send(self, kind: str, data: bytes) -> None:
        """Sends a frame, and waits until the leader has answered it or a later heartbeat."""
        await self._write(data)
        if kind not in _ANSWERS:
            await self._write(encoded("heartbeat", {"seq": MEASURED_SEQ}))
        while (
            getattr(await self._next(_ANSWERS.get(kind, "heartbeat_ack")), "seq", MEASURED_SEQ)
            != MEASURED_SEQ
        ):
            pass
        if kind == "hello":
            self._beating = asyncio.create_task(self._beat())

    async def take(self, count: int) -> list[worker_pb2.Lease]:
        leases: list[worker_pb2.Lease] = []
        seen_seq = 0
        while True:
            credit = {"slots": count - len(leases), "seen_assign_seq": seen_seq}
            await self._write(encoded("credit", credit))
            if len(leases) == count:
                return leases
            assignments = await self._next("assignments")
            seen_seq = assignments.seq
            leases += [each.lease for each in assignments.items]

    async def _next(self, kind: str) -> Any:
        while isinstance(frame := await self._call.read(), worker_pb2.SessionResponse):
            if frame.HasField(kind):
                return getattr(frame, kind)
        raise ConnectionError("the session has ended")

    async def _write(self, data: bytes) -> None:
        async with self._writing:
            await self._call.write(data)

    async def _beat(self) -> None:
        with contextlib.suppress(Exception):  # The reader reports the end of the session.
            for seq in range(1, MEASURED_SEQ):
                await asyncio.sleep(1)
                await self._write(encoded("heartbeat", {"seq": seq}))


def encoded(kind: str, fields: Fields) -> bytes:
    return worker_pb2.SessionRequest(**{kind: fields}).SerializeToString()


@contextlib.asynccontextmanager
async def prepared(team: Team, frame: Frame) -> AsyncIterator[tuple[Session, bytes]]:
    """Yields a session in which the frame can be sent, and the frame."""
    name = team.new_name("leased")
    handler = name.partition("/")[2]
    settings = {"overlap_policy": "OVERLAP_POLICY_ALLOW", "lease_duration": timedelta(minutes=10)}
    await team.store([job(name, handler=handler, **settings, **frame.job)])
    after = [{"job": name}]
    await team.store(job(f"{name}-{n}", after=after) for n in range(frame.dependant_count))
    await team.trigger(name, frame.lease_count)
    hello = HELLO | {"instance_id": handler, "handlers": [handler], "held": [], "prefetches": True}
    hello["features"] = [features.FAN_OUT, features.LISTED_PARTS]
    with contextlib.ExitStack() as stack:
        session = stack.enter_context(contextlib.closing(Session(team)))
        await session.send("hello", encoded("hello", hello))
        leases = await session.take(frame.lease_count)
        fields = frame.fields(leases)
        if frame.kind == "hello":
            session = stack.enter_context(contextlib.closing(Session(team)))
            fields["instance_id"] = handler
        yield session, encoded(frame.kind, fields)
    if not frame.dependant_count:
        await team.call("JobService/DeleteJob", name=name, cancel_active_runs=True)
