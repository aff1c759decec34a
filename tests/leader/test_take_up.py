"""A term begins with many runs waiting: taken up in slices, and nothing is missed meanwhile.

A leader whose loops hold the event loop for an election timeout sends no heartbeat, and is deposed
before it has begun.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.leader import JOB, Node, freeze, until, virtual
from tocsin_node.core import command as c
from tocsin_node.core.model import AttemptOutcome, Overlap, Schedule, ScheduleKind
from tocsin_node.runtime import slicing

RUNS = 2_000
CHECKS_MAX = 1_000  # between two turns of the event loop, by all loops together
LOOK_S = 50e-6  # virtual time that a look takes


class Looks:
    """Counts how often names of runs are looked up between two turns of the event loop."""

    def __init__(self) -> None:
        self.now = 0
        self.most = 0
        self.all = 0

    def count(self) -> None:
        self.now += 1
        self.all += 1
        freeze(LOOK_S)

    def turn(self) -> None:
        self.most = max(self.most, self.now)
        self.now = 0


class CountedName(str):
    """A name that tells when it is looked up."""

    __slots__ = ("looks",)
    looks: Looks
    __eq__ = str.__eq__

    def __hash__(self) -> int:
        self.looks.count()
        return super().__hash__()


@asynccontextmanager
async def counted(node: Node) -> AsyncIterator[Looks]:
    """The waiting runs of a node that does not lead, with names that count."""
    looks = Looks()
    names = [CountedName(name) for name in node.state.waiting]
    for name in names:
        name.looks = looks

    class Waiting(dict):
        def __iter__(self):
            return iter(names)

    async def turns() -> None:
        while True:
            looks.turn()
            await asyncio.sleep(0)

    watcher = asyncio.ensure_future(turns())
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node.state, "waiting", Waiting(node.state.waiting))
            yield looks
        looks.turn()
    finally:
        watcher.cancel()
        await asyncio.gather(watcher, return_exceptions=True)


async def crowded(node: Node, **changes: Any) -> list[str]:
    """Has many runs wait, and nobody lead."""
    node.start()
    await node.create(overlap=Overlap.ALLOW, **changes)
    triggers = [c.TriggerJob(node.request(), JOB, None) for _ in range(RUNS)]
    await node.replica.execute_many(triggers)
    await node.depose()
    return list(node.state.waiting)


@virtual
async def test_a_term_begins_in_slices_however_many_runs_wait() -> None:
    node = Node()
    names = await crowded(node, start_deadline_ms=3_600_000)
    async with counted(node) as looks:
        node.elect()
        for _ in range(RUNS):
            await asyncio.sleep(0)
    assert looks.all >= 2 * RUNS, "the dispatcher and the deadlines look at each"
    assert looks.most <= CHECKS_MAX
    await until(lambda: node.dispatcher.oldest_due_time_ms() is not None)
    worker = node.worker(slots=RUNS)
    await worker.greet()
    assert sorted(await worker.take_runs(RUNS)) == sorted(names)
    await worker.close()
    await node.stop()


@pytest.mark.slow
@pytest.mark.parametrize("granted", [True, False])
@virtual
async def test_what_changes_while_a_term_takes_up_its_runs_is_not_missed(
    monkeypatch: pytest.MonkeyPatch, granted: bool
) -> None:
    node = Node()
    names = await crowded(node, start_deadline_ms=60_000)
    monkeypatch.setattr(slicing, "SLICE_MS", 0)  # this loop's time stands still while it works
    node.elect()
    await asyncio.sleep(0)
    # The first and the last of the line end, another one comes.
    gone = {names[0], names[-1]}
    for name in gone:
        await node.cancel(name)
    names.append(await node.trigger())
    left = sorted(set(names) - gone)
    if granted:
        worker = node.worker(slots=RUNS)
        await worker.greet()
        assert sorted(await worker.take_runs(len(left))) == left
        await worker.close()
    else:
        await until(lambda: not node.state.waiting, within_s=90)
        lapsed = [one.run for _, one, _ in node.engine.applied(c.Lapse)]
        assert sorted(lapsed) == left
    await node.stop()


@virtual
async def test_a_term_that_ends_while_it_takes_up_its_runs_leaves_nothing_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node()
    names = await crowded(node, start_deadline_ms=60_000)
    monkeypatch.setattr(slicing, "SLICE_MS", 0)  # this loop's time stands still while it works
    node.elect()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    await node.stop()
    node.start()  # the same loops lead again
    worker = node.worker(slots=RUNS)
    await worker.greet()
    assert sorted(await worker.take_runs(RUNS)) == sorted(names)
    await worker.close()
    await node.stop()


@virtual
async def test_what_waits_for_a_key_goes_on_though_its_holder_ended_before_it_was_taken_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node()
    node.start()
    await node.create(concurrency_key="db", max_concurrent_per_key=1)
    await node.create("default/next", concurrency_key="db", max_concurrent_per_key=1)
    held = await node.trigger()
    before = node.worker()
    await before.greet()
    assert await before.take_runs(1) == [held]
    await before.close()
    await node.depose()
    monkeypatch.setattr(slicing, "SLICE_MS", 0)  # this loop's time stands still while it works
    monkeypatch.setattr(slicing, "STEPS_PER_CHECK", 1)
    node.elect()
    waits = await node.trigger("default/next")
    await node.propose(c.Complete(held, node.run(held).last_token, AttemptOutcome.SUCCEEDED))
    worker = node.worker()
    await worker.greet()
    assert await worker.take_runs(1) == [waits]
    await worker.close()
    await node.stop()


@virtual
async def test_a_new_leader_gives_out_a_herd_as_one() -> None:
    """But for what has changed since: one has ended, one goes by the definition that it had."""
    node = Node()
    node.start()
    names = [f"default/{number}" for number in range(6)]
    at = Schedule(ScheduleKind.AT, at_time_ms=node.replica.clock.now_ms() + 10_000)
    for name in names:
        await node.create(name, schedules=(at,), payload=name.encode())
    await until(lambda: len(node.state.waiting) == len(names))
    await node.depose()
    node.elect()
    gone, changed, *alike = sorted(node.state.waiting)
    await node.cancel(gone)
    await node.update(names[1], payload=b"new", schedules=())
    worker = node.worker(slots=100)
    await worker.greet()
    payloads: dict[str, bytes] = {}
    while len(payloads) < len(names) - 1:
        payloads |= {item.lease.run: item.payload for item in await worker.take()}
    assert payloads == {run: run.rpartition("/")[0].encode() for run in (changed, *alike)}
    await worker.close()
    await node.stop()
