"""What a run costs a worker process, whatever a cluster does: a scripted leader gives it runs.

They come at a steady pace, in frames of one size, and reports are answered after a while, as by a
leader that is busy. The handler does nothing but note when it was called. CPU is that of the worker
process alone, all threads, from the first run to the last answer.

    python -m bench.worker [--runs 20000] [--per-second 3300] [--frame 126] [--answer-ms 300]
    python -m bench.worker --slots 8 --frame 8 --answer-ms 2
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc

from bench._cluster import CLOCK_TICK_HZ, report, surroundings
from tocsin.v1 import worker_pb2

HEARTBEAT_ANSWER_S = 0.02
PULSE_S = 0.5  # a worker leaves a leader that is silent
PATIENCE_S = 120.0

_Frame = worker_pb2.SessionResponse


class Leader:
    """The leader's side of one session."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.ready = asyncio.Event()  # the worker has asked for runs
        self.done = asyncio.Event()  # each run is reported, and each report answered
        self.returned = 0  # prefetched runs that came back, and are not assigned again
        self._options = options
        self._outgoing: asyncio.Queue[_Frame | None] = asyncio.Queue()
        self._room = asyncio.Event()
        self._free = self._prefetch = 0
        self._unseen: dict[int, int] = {}  # runs by frame that the worker's credit does not know of
        self._answered = 0

    async def serve(
        self, requests: AsyncIterator[worker_pb2.SessionRequest], _: object
    ) -> AsyncIterator[_Frame]:
        tasks = [
            asyncio.create_task(self._read(requests)),
            asyncio.create_task(self._beat()),
        ]
        while (frame := await self._outgoing.get()) is not None:
            yield frame
        for task in tasks:
            task.cancel()

    async def assign(self) -> None:
        """Gives the worker all runs, no faster than it was told to, nor than there is room."""
        began, due_s, size = time.monotonic(), int(time.time()), self._options.frame
        for seq, first in enumerate(range(0, self._options.runs, size), start=1):
            await asyncio.sleep(began + first / self._options.per_second - time.monotonic())
            numbers = range(first, min(first + size, self._options.runs))
            while self._free + self._prefetch < len(numbers):
                self._room.clear()
                await self._room.wait()
            self._free -= len(numbers)
            prefetched = self._free < 0
            self._unseen[seq] = len(numbers)
            group = _assigned(numbers, token=seq, due_s=due_s)
            self._send(
                assignments=worker_pb2.Assignments(seq=seq, groups=[group], prefetched=prefetched)
            )

    def _send(self, **frame: Any) -> None:
        self._outgoing.put_nowait(_Frame(**frame))

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(PULSE_S)
            self._send(heartbeat_ack=worker_pb2.HeartbeatAck())

    async def _read(self, frames: AsyncIterator[worker_pb2.SessionRequest]) -> None:
        loop = asyncio.get_running_loop()
        async for frame in frames:
            kind = frame.WhichOneof("msg")
            if kind == "hello":
                welcome = worker_pb2.Welcome(node_id="n1", term=1, max_batch=250, reads_groups=True)
                welcome.allows_prefetch = frame.hello.prefetches
                welcome.prefetches_first_attempts = frame.hello.prefetches
                self._send(welcome=welcome)
            elif kind == "credit":
                self._take_credit(frame.credit)
            elif kind == "heartbeat":
                loop.call_later(HEARTBEAT_ANSWER_S, self._confirm, frame.heartbeat.seq)
            elif kind == "completions":
                if frame.completions.HasField("credit"):
                    self._take_credit(frame.completions.credit)
                loop.call_later(self._options.answer_ms / 1_000, self._answer, frame.completions)
        self._outgoing.put_nowait(None)

    def _take_credit(self, credit: worker_pb2.Credit) -> None:
        seen = [seq for seq in self._unseen if seq <= credit.seen_assign_seq]
        for seq in seen:
            del self._unseen[seq]
        if seen:  # a frame's seq is also its token
            self._send(confirmed=worker_pb2.Confirmed(fencing_tokens=seen))
        self._free = credit.slots - sum(self._unseen.values())
        self._prefetch = credit.prefetch
        self._room.set()
        self.ready.set()

    def _confirm(self, seq: int) -> None:
        self._send(heartbeat_ack=worker_pb2.HeartbeatAck(seq=seq))

    def _answer(self, reports: worker_pb2.Completions) -> None:
        if failed := [item for item in reports.items if not item.withdrawn]:
            raise RuntimeError(f"some did not succeed: {failed[0]}")
        self._send(completion_acks=worker_pb2.CompletionAcks(seq=reports.seq, rest_applied=True))
        self.returned += len(reports.items)
        self._answered += len(reports.successes.runs) + len(reports.items)
        if self._answered == self._options.runs:
            self.done.set()


def _assigned(numbers: range, *, token: int, due_s: int) -> worker_pb2.Assignments.Group:
    common = worker_pb2.Assignments.Item(
        lease=worker_pb2.Lease(attempt=1, fencing_token=token),
        handler="noop",
        queue="default",
        max_attempts=3,
        covers_count=1,
    )
    common.lease_duration.FromSeconds(30)
    common.attempt_timeout.FromSeconds(86_400)
    for time_field in (
        common.nominal_time,
        common.due_time,
        common.covers_from_time,
        common.covers_to_time,
    ):
        time_field.FromSeconds(due_s)
    return worker_pb2.Assignments.Group(
        common=common,
        runs=[f"default/herd/job-{number:07}/20261129T070000Z" for number in numbers],
        job_uids=[7 + number for number in numbers],
        payloads=[b"{}"] * len(numbers),
    )


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / CLOCK_TICK_HZ


async def measure(options: argparse.Namespace) -> dict[str, Any]:
    leader, server = Leader(options), grpc.aio.server()
    session = grpc.stream_stream_rpc_method_handler(
        leader.serve,
        request_deserializer=worker_pb2.SessionRequest.FromString,
        response_serializer=_Frame.SerializeToString,
    )
    service = grpc.method_handlers_generic_handler("tocsin.v1.WorkerService", {"Session": session})
    server.add_generic_rpc_handlers((service,))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    with tempfile.TemporaryDirectory(prefix="tocsin-bench-") as folder:
        arguments = [f"127.0.0.1:{port}", "w1", str(options.slots), f"{folder}/w1.starts"]
        environment = os.environ | {"TOCSIN_PREFETCH": str(options.prefetch)}
        worker = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bench._worker",
            *arguments,
            stdin=subprocess.DEVNULL,
            env=environment,
        )
        try:
            async with asyncio.timeout(PATIENCE_S):
                await leader.ready.wait()
                before = _cpu_s(worker.pid)
                await leader.assign()
                await leader.done.wait()
                used_s = _cpu_s(worker.pid) - before
        finally:
            worker.terminate()
            await worker.wait()
            await server.stop(None)
    return {
        "cpu_us_per_run": round(used_s * 1e6 / (options.runs - leader.returned), 1),
        "returned": leader.returned,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--runs", type=int, default=20_000)
    parser.add_argument("--per-second", type=int, default=3_300)
    parser.add_argument("--frame", type=int, default=126, help="runs in one frame")
    parser.add_argument("--answer-ms", type=int, default=300, help="until a report is answered")
    parser.add_argument("--slots", type=int, default=5_000)
    parser.add_argument("--prefetch", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if options.frame > options.slots:
        parser.error("--frame must not exceed --slots")
    sizes = {key: value for key, value in vars(options).items() if key != "json"}
    found = {"bench": "worker", **sizes, **surroundings()}
    report(found | asyncio.run(measure(options)), as_json=options.json)


if __name__ == "__main__":
    main()
