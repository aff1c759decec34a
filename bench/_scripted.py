"""A worker session without the worker library, so that one process can hold a thousand."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
from collections.abc import Callable

from bench._workload import NOTE, fails_first
from tocsin._transport.channel import SessionStream
from tocsin.v1 import worker_pb2
from tocsin.worker._session import HEARTBEAT_EVERY

Frame = worker_pb2.SessionRequest
RESULT = json.dumps({"run": "r" * 35, "note": NOTE}).encode()


async def serve(
    connect: Callable[[], SessionStream],
    connecting: asyncio.Semaphore,
    hello: worker_pb2.Hello,
    traits: list[str],
    note: Callable[[str, int, float], None],
) -> None:
    """Reports each assignment at once, until cancelled. It does not follow a change of leader.

    Args:
        connecting: bounds the handshakes in progress; gRPC cancels calls that queue for too long.
        note: called with the run, token and due time of each success.
    """
    async with connecting:
        stream = connect()
        await stream.write(Frame(hello=hello))
        await stream.read()
    outgoing: asyncio.Queue[Frame] = asyncio.Queue()
    outgoing.put_nowait(Frame(credit=worker_pb2.Credit(slots=hello.slots)))

    async def write() -> None:
        while True:
            await stream.write(await outgoing.get())

    async def beat() -> None:
        await asyncio.sleep(random.random() * HEARTBEAT_EVERY)
        for seq in itertools.count(1):
            outgoing.put_nowait(Frame(heartbeat=worker_pb2.Heartbeat(seq=seq)))
            await asyncio.sleep(HEARTBEAT_EVERY)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write())
        tasks.create_task(beat())
        while (received := await stream.read()) is not None:
            for frame in received.several.frames or (received,):
                if frame.HasField("assignments"):
                    outgoing.put_nowait(_reports(frame.assignments, hello.slots, traits, note))
        raise ConnectionError(f"the node ended the session of {hello.worker_id}")


def _reports(
    assigned: worker_pb2.Assignments,
    slots: int,
    traits: list[str],
    note: Callable[[str, int, float], None],
) -> Frame:
    credit = worker_pb2.Credit(slots=slots, seen_assign_seq=assigned.seq)
    reports = worker_pb2.Completions(seq=assigned.seq, credit=credit)
    for group in assigned.groups:
        lease, due_s = group.common.lease, group.common.due_time.ToMilliseconds() / 1_000
        for at, run in enumerate(group.runs):
            if "failures" in traits and lease.attempt == 1 and fails_first(run):
                failed = reports.items.add(lease=lease, retryable=True)
                failed.lease.run, failed.error.kind = run, "ConnectionError"
                continue
            reports.successes.runs.append(run)
            reports.successes.fencing_tokens.append(lease.fencing_token)
            reports.successes.results.append(RESULT if "results" in traits else b"")
            if own := group.due_time_indexes:
                due_s = group.distinct_due_time[own[at]].ToMilliseconds() / 1_000
            note(run, lease.fencing_token, due_s)
    return Frame(completions=reports)
