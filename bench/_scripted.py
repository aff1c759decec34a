"""A worker session without the worker library, so that one process can hold a thousand."""

import asyncio
import json
import random
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING

from bench._worker_layout import HAS_FOLDERS
from bench._workload import NOTE, fails_first
from tocsin._transport.channel import SessionStream, StreamBroken
from tocsin.v1 import worker_pb2

if TYPE_CHECKING or HAS_FOLDERS:
    from tocsin.worker._link._heartbeats import HEARTBEAT_EVERY, NAME_AFTER
else:
    from tocsin.worker._heartbeats import HEARTBEAT_EVERY, NAME_AFTER

Frame = worker_pb2.SessionRequest
Note = Callable[[str, int, float], None]
RESULT = json.dumps({"run": "r" * 35, "note": NOTE}).encode()


async def serve(
    connect: Callable[[], SessionStream],
    connecting: asyncio.Semaphore,
    hello: worker_pb2.Hello,
    traits: list[str],
    note: Note,
) -> None:
    """Reports each run once its lease is confirmed. It does not follow a change of leader.

    Args:
        connecting: bounds the handshakes in progress; gRPC cancels calls that queue for too long.
        note: called with the run, token and due time of each success.
    """
    async with connecting:
        stream = await _admitted(connect, hello)
    outgoing: asyncio.Queue[Frame] = asyncio.Queue()
    outgoing.put_nowait(Frame(credit=worker_pb2.Credit(slots=hello.slots)))
    session = Session(outgoing.put_nowait, hello.slots, traits, note)

    async def write() -> None:
        while True:
            await stream.write(await outgoing.get())

    async def beat() -> None:
        await asyncio.sleep(random.random() * HEARTBEAT_EVERY)
        while True:
            session.heartbeat()
            await asyncio.sleep(HEARTBEAT_EVERY)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write())
        tasks.create_task(beat())
        while (received := await stream.read()) is not None:
            for frame in received.several.frames or (received,):
                session.receive(frame)
        raise ConnectionError(f"the node ended the session of {hello.worker_id}")


async def _admitted(connect: Callable[[], SessionStream], hello: worker_pb2.Hello) -> SessionStream:
    while True:
        stream = connect()
        try:
            await stream.write(Frame(hello=hello))
            await stream.read()
            return stream
        except StreamBroken as broken:
            stream.cancel()
            if broken.failure.reason != "OVERLOADED":
                raise
            await asyncio.sleep(broken.failure.retry_after)


class Session:
    """The worker's side of docs/reference/worker-protocol.md, for handlers that take no time."""

    def __init__(
        self, send: Callable[[Frame], None], slots: int, traits: list[str], note: Note
    ) -> None:
        self._send = send
        self._slots = slots
        self._traits = traits
        self._note = note
        self._unconfirmed: dict[int, worker_pb2.Assignments] = {}  # by seq
        self._named: dict[int, list[int]] = {}  # seqs of assignments, by seq of heartbeat
        self._assign_seq = self._heartbeat_seq = self._report_seq = 0

    def receive(self, frame: worker_pb2.SessionResponse) -> None:
        kind = frame.WhichOneof("msg")
        if kind == "assignments":
            self._assign_seq = seq = frame.assignments.seq
            self._unconfirmed[seq] = frame.assignments
            self._send(Frame(credit=self._credit()))
            asyncio.get_running_loop().call_later(NAME_AFTER, self._name_if_unconfirmed, seq)
        elif kind == "confirmed":
            tokens = set(frame.confirmed.fencing_tokens)
            self._report([seq for seq, each in self._unconfirmed.items() if _token(each) in tokens])
        elif kind == "heartbeat_ack":
            lost = {(lease.run, lease.fencing_token) for lease in frame.heartbeat_ack.lost}
            self._report(self._named.pop(frame.heartbeat_ack.seq, ()), lost)

    def heartbeat(self) -> None:
        """Names the unconfirmed leases. The others have been reported."""
        self._heartbeat_seq += 1
        heartbeat = worker_pb2.Heartbeat(seq=self._heartbeat_seq)
        for assigned in self._unconfirmed.values():
            for group in assigned.groups:
                for run in group.runs:
                    heartbeat.items.add(lease=group.common.lease).lease.run = run
        if self._unconfirmed:
            self._named[heartbeat.seq] = list(self._unconfirmed)
        self._send(Frame(heartbeat=heartbeat))

    def _name_if_unconfirmed(self, seq: int) -> None:
        if seq in self._unconfirmed:
            self.heartbeat()

    def _credit(self) -> worker_pb2.Credit:
        held = sum(len(group.runs) for each in self._unconfirmed.values() for group in each.groups)
        return worker_pb2.Credit(slots=self._slots - held, seen_assign_seq=self._assign_seq)

    def _report(self, seqs: Iterable[int], lost: Collection[tuple[str, int]] = ()) -> None:
        """Sends one frame of reports for each of these frames of assignments that is still held."""
        for seq in seqs:
            if (assigned := self._unconfirmed.pop(seq, None)) is None:
                continue
            self._report_seq += 1
            reports = worker_pb2.Completions(seq=self._report_seq, credit=self._credit())
            for group in assigned.groups:
                self._run(group, lost, reports)
            self._send(Frame(completions=reports))

    def _run(
        self,
        group: worker_pb2.Assignments.Group,
        lost: Collection[tuple[str, int]],
        reports: worker_pb2.Completions,
    ) -> None:
        lease, due_s = group.common.lease, group.common.due_time.ToMilliseconds() / 1_000
        for at, run in enumerate(group.runs):
            if (run, lease.fencing_token) in lost:
                reports.items.add(lease=lease, released=True).lease.run = run
            elif "failures" in self._traits and lease.attempt == 1 and fails_first(run):
                failed = reports.items.add(lease=lease, retryable=True)
                failed.lease.run, failed.error.kind = run, "ConnectionError"
            else:
                reports.successes.runs.append(run)
                reports.successes.fencing_tokens.append(lease.fencing_token)
                reports.successes.results.append(RESULT if "results" in self._traits else b"")
                if own := group.due_time_indexes:
                    due_s = group.distinct_due_time[own[at]].ToMilliseconds() / 1_000
                self._note(run, lease.fencing_token, due_s)


def _token(assigned: worker_pb2.Assignments) -> int:
    """The token that all runs of a frame share."""
    assert not assigned.items, "scripted sessions read only groups"
    return assigned.groups[0].common.lease.fencing_token
