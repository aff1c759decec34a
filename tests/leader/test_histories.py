"""Random histories of the leader's loops and two workers, in virtual time.

Limits, keys and definitions change, leaders too, and proposals are lost or have an open outcome.
In the end nothing may wait for ever, and nothing be remembered of what is over. A failure names its
seed; `TOCSIN_SEED=<seed> pytest tests/leader/test_histories.py` plays it again alone.
"""

import asyncio
import contextlib
import os
import random
from operator import attrgetter

import pytest

from tests.support.leader import Node, until, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap, RetryPolicy, Schedule, ScheduleKind, ScopeKind
from tocsin_node.leader.dispatch import picking, placement
from tocsin_node.raft.errors import NotLeader, OutcomeUnknown
from tocsin_node.replica import Refused
from tocsin_node.runtime import slicing

STEPS = 150
HISTORIES = 8 * int(os.environ.get("TOCSIN_HISTORIES", "1"))
SEEDS = [int(os.environ["TOCSIN_SEED"])] if "TOCSIN_SEED" in os.environ else list(range(HISTORIES))
RETRIES = RetryPolicy(50, 100, 2_000, 1_000)
TOGETHER = Schedule(ScheduleKind.CRON, cron="*/5 * * * * *", time_zone="UTC")
GATES = ((ScopeKind.QUEUE, "default"), (ScopeKind.NAMESPACE, "a"))
# What the leader remembers of runs, all of which have ended.
REMEMBERED = (
    *("holders._held", "holders._holder_of", "holders._cancelled", "progress"),
    *("_placement._tickets", "_placement._blocked", "_placement.ready"),
    *("_placement.capacity._reserved", "_placement.capacity._granting"),
)


class Hands:
    """A worker process: each run succeeds, fails or is given back after a while, or a few looks."""

    def __init__(self, node: Node, name: str, rng: random.Random) -> None:
        self._node = node
        self._name = name
        self._rng = rng
        self._slots = rng.choice((1, 5, 100))
        self._held: dict[tuple[str, int], worker_pb2.Lease] = {}
        self.taken = 0

    async def work(self) -> None:
        """Until cancelled; with the next leader, too."""
        while True:
            await self._session()
            await asyncio.sleep(0.05)

    async def _session(self) -> None:
        held = list(self._held.values())
        stream = self._node.worker(worker_id=self._name, slots=self._slots, held=held)
        stream.send(hello=stream.hello)
        seq = 0
        try:
            while not stream.call.done():
                while stream.context.frames:
                    self._take(stream, stream.context.frames.popleft())
                stream.beat(*self._held.values())
                ended = [lease for lease in self._held.values() if self._rng.random() < 0.5]
                if ended:
                    seq += 1
                    items = [self._report(lease) for lease in ended]
                    stream.send(completions=worker_pb2.Completions(seq=seq, items=items))
                stream.credit(self._slots - len(self._held))
                await asyncio.sleep(self._rng.choice((0.01, 0.1, 0.3)))
        finally:
            stream.call.cancel()
            await asyncio.gather(stream.call, return_exceptions=True)

    def _take(self, stream: object, frame: worker_pb2.SessionResponse) -> None:
        kind = frame.WhichOneof("msg")
        if kind == "assignments":
            stream.seen = frame.assignments.seq
            for item in frame.assignments.items:
                self._held[item.lease.run, item.lease.fencing_token] = item.lease
                self.taken += 1
        elif kind in ("welcome", "heartbeat_ack"):
            for lease in getattr(frame, kind).lost:
                self._held.pop((lease.run, lease.fencing_token), None)
        elif kind == "completion_acks":
            for item in frame.completion_acks.items:
                self._held.pop((item.lease.run, item.lease.fencing_token), None)

    def _report(self, lease: worker_pb2.Lease) -> worker_pb2.Completions.Item:
        chance = self._rng.random()
        if chance < 0.85:
            return worker_pb2.Completions.Item(lease=lease, result=b"")
        if chance < 0.93:
            return worker_pb2.Completions.Item(lease=lease, released=True)
        error = {"kind": "x", "message": "m"}
        return worker_pb2.Completions.Item(lease=lease, error=error, retryable=True)


async def step(node: Node, names: list[str], rng: random.Random) -> None:
    chance = rng.random()
    if chance < 0.55:
        for _ in range(rng.choice((1, 1, 1, 10))):
            await node.trigger(rng.choice(names))
    elif chance < 0.60:
        await node.depose()
        await asyncio.sleep(rng.random())
        node.elect()
    elif chance < 0.68:
        node.engine.faults.append(rng.choice(("lost", "applied")))
    elif chance < 0.76:
        runs = list(node.state.waiting if rng.random() < 0.5 else node.state.leases)
        if runs:
            await node.cancel(rng.choice(runs))
    elif chance < 0.80:
        await node.update(rng.choice(names), max_concurrent_runs=rng.choice((0, 1, 3)))
    elif chance < 0.83:
        overlap = rng.choice((Overlap.ALLOW, Overlap.QUEUE_ALL))
        await node.update(rng.choice(names), overlap=overlap)
    elif chance < 0.86:
        key = rng.choice(("", "k", "l"))
        await node.update(rng.choice(names), concurrency_key=key, max_concurrent_per_key=1)
    elif chance < 0.90:
        kind, name = rng.choice(GATES)
        if (kind, name) in node.state.gates:
            await node.propose(c.DeleteGate(node.request(), kind, name, 0))
        else:
            most = rng.choice((1, 3))
            gate = c.SetGate(node.request(), kind, name, 0, max_held=most, rate_runs=0, burst=1)
            await node.propose(gate)
    else:
        await asyncio.sleep(rng.choice((0, 0.001, 0.5, 3)))


@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_waits_for_ever_and_nothing_is_remembered(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(slicing, "SLICE_MS", rng.choice((0, 4)))
    monkeypatch.setattr(slicing, "STEPS_PER_CHECK", rng.choice((1, 50)))
    monkeypatch.setattr(placement, "BATCH_MAX", rng.choice((1, 3, 250)))
    monkeypatch.setattr(picking, "BATCH_MAX", placement.BATCH_MAX)
    monkeypatch.setattr(picking, "SKIPS_MAX", rng.choice((1, 3, 1_000)))
    play(seed, rng)


@virtual
async def play(seed: int, rng: random.Random) -> None:
    node = Node()
    node.start()
    names = []
    for number in range(rng.randint(2, 8)):
        key = rng.choice(("", "", "k", "l"))
        names.append(f"{rng.choice('ab')}/j{number}")
        await node.create(
            names[-1],
            schedules=rng.choice(((), (TOGETHER,))),
            overlap=rng.choice((Overlap.ALLOW, Overlap.QUEUE_ALL, Overlap.QUEUE_ONE)),
            retry=RETRIES,
            concurrency_key=key,
            max_concurrent_per_key=rng.choice((1, 2)) if key else 0,
            max_concurrent_runs=rng.choice((0, 0, 1, 2)),
        )
    workers = [Hands(node, f"w{number}", rng) for number in range(2)]
    tasks = [asyncio.ensure_future(worker.work()) for worker in workers]
    for _ in range(STEPS):
        with contextlib.suppress(Refused, NotLeader, OutcomeUnknown):
            await step(node, names, rng)
    node.engine.faults.clear()
    for name in names:
        await node.update(name, schedules=())
    state = node.state
    await until(lambda: not state.waiting and not state.leases, within_s=3_600)
    await asyncio.sleep(5)
    kept = {name: attrgetter(name)(node.dispatcher) for name in REMEMBERED}
    assert not any(kept.values()), f"seed {seed}: {kept}"
    assert sum(worker.taken for worker in workers), f"seed {seed} gave nothing out"
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await node.stop()
