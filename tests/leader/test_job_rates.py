"""A job's rate under slow commits, judged by when a worker receives its assignments."""

import asyncio

import pytest

from tests.leader.test_firing_order import cap
from tests.support.leader import JOB, Node, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap
from tocsin_node.leader.dispatch.capacity import Capacity


async def backlog(node, rate, count, **options):
    await node.propose(c.UseSchema(c.SCHEMA))
    await node.create(overlap=Overlap.ALLOW, rate=rate, **options)
    triggers = [c.TriggerJob(node.request(), JOB, None) for _ in range(count)]
    await node.replica.execute_many(triggers)


def slow_commits(node, seconds):
    """`seconds` returns the duration of each commit."""
    propose = node.engine.propose_many

    async def slowly(commands, **options):
        await asyncio.sleep(seconds())
        return await propose(commands, **options)

    node.engine.propose_many = slowly


async def starts(node, count):
    """Serves runs that never end, and returns the millisecond at which each arrived."""
    worker, times = node.worker(slots=10_000), []
    write = worker.context.write

    async def note(frame):
        await write(frame)
        for each in frame.several.frames if frame.HasField("several") else [frame]:
            times.extend([node.clock.elapsed_ms()] * len(each.assignments.items))

    worker.context.write = note
    await worker.greet()
    while len(times) < count:
        await worker.take()
        worker.credit(10_000)
    await worker.close()
    return times[:count]


def shortest_ms(times, runs):
    """The shortest time that holds one start more than `runs`."""
    return min(later - earlier for earlier, later in zip(times, times[runs:], strict=False))


@pytest.mark.parametrize("commit_s", [0, 0.005, 0.02])
@pytest.mark.parametrize("runs", [1, 5, 300, pytest.param(2_500, marks=pytest.mark.slow)])
@virtual
async def test_no_interval_has_too_many_starts_and_few_are_lost(runs, commit_s):
    async with Node() as node:
        await backlog(node, f"{runs}/1s", count := 3 * runs + 1)
        slow_commits(node, lambda: commit_s)
        times = await starts(node, count)
    assert shortest_ms(times, runs) >= 1_000
    assert times[-1] - times[0] <= 3 * 1_050 + 25


@pytest.mark.parametrize("runs", [5, 200])
@virtual
async def test_grants_do_not_pile_up_behind_a_stalled_commit(runs):
    async with Node() as node:
        await backlog(node, f"{runs}/1s", 3 * runs)

        async def stall():
            await asyncio.sleep(0.5)
            node.engine.open.clear()
            await asyncio.sleep(1.3)
            node.engine.open.set()

        stalling = asyncio.ensure_future(stall())
        times = await starts(node, 3 * runs)
        await stalling
    assert shortest_ms(times, runs) >= 1_000


@pytest.mark.parametrize("fault", ["lost", "refused"])
@virtual
async def test_a_grant_that_fails_uses_none_of_the_rate(fault):
    async with Node() as node:
        await backlog(node, "1/1m", 1)
        node.engine.faults.append(fault)
        assert (await starts(node, 1))[0] < 1_000


@virtual
async def test_an_idle_key_is_forgotten_without_any_further_event():
    async with Node() as node:
        await backlog(node, "5/1s", 1)
        await starts(node, 1)
        rates = node.dispatcher._placement.capacity.rates
        assert len(rates) == 1
        await asyncio.sleep(62)
        assert (len(rates), rates.granting, rates._reserved) == (0, {}, {})


@pytest.mark.parametrize(
    "limit",
    [{}, {"max_concurrent_runs": 1}, {"concurrency_key": "db", "max_concurrent_per_key": 1}],
)
@virtual
async def test_a_start_does_not_revisit_the_backlog(limit, monkeypatch):
    """Handlers end sometimes before and sometimes after the rate allows the next start."""
    async with Node() as node:
        await backlog(node, "5/1s", 500, **limit)
        worker = node.worker(slots=10)
        await worker.greet()
        await asyncio.sleep(0.1)
        checked, blocker = [], Capacity.blocker
        monkeypatch.setattr(
            Capacity, "blocker", lambda *args: checked.append(args) or blocker(*args)
        )
        for number in range(10):
            items = await worker.take()
            await asyncio.sleep(0.3 * (number % 2))
            for item in items:
                worker.send(
                    completions={
                        "items": [worker_pb2.Completions.Item(lease=item.lease, result=b"")]
                    }
                )
            await asyncio.sleep(0.01)
            frames = worker.context.frames
            for frame in [each for each in frames if each.HasField("completion_acks")]:
                frames.remove(frame)
            worker.credit(10)
        assert 0 < len(checked) < 200


@virtual
async def test_the_namespaces_cap_lowers_a_triggers_priority():
    async with Node() as node:
        await cap(node, "default", 5)
        await backlog(node, "", 0)
        plain = await node.trigger()
        await node.propose(c.TriggerJob(node.request(), JOB, None, priority=9))
        worker = node.worker(slots=1)
        await worker.greet()
        assert await worker.take_runs(1) == [plain]
