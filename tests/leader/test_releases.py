"""Where the leader sends a run that workers keep handing back, and what it tells users."""

import asyncio

from tests.support.leader import Node, keep, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap, ScopeKind


@virtual
async def test_an_often_released_run_says_why_it_waits_and_goes_to_a_busier_worker():
    async with Node() as node:
        await node.propose(c.UseSchema(11))
        await node.create(overlap=Overlap.ALLOW)
        good = node.worker(worker_id="good", instance_id="good", slots=4)
        await good.greet()
        await node.trigger()
        (held,) = await good.take()
        await good.heartbeat(held.lease)
        bad = node.worker(worker_id="bad", instance_id="bad", slots=8)
        await bad.greet()
        await asyncio.sleep(0.1)
        run = await node.trigger()
        for _ in range(4):
            (item,) = await bad.take()
            await bad.report(worker_pb2.Completions.Item(lease=item.lease, released=True))
        why = node.dispatcher.explain(node.run(run))
        assert "it was released 4 times without starting, last on worker bad" in why
        (item,) = await good.take()
        assert (item.lease.run, item.lease.attempt) == (run, 1)
        await good.succeed(item.lease)

        await keep(good, held.lease, seconds=61)
        later = await node.trigger()
        assert await bad.take_runs(1) == [later]


@virtual
async def test_slots_are_called_busy_only_if_runs_take_them():
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        worker = node.worker(worker_id="web", slots=2)
        await worker.greet(credit=1)
        *_, last = [await node.trigger() for _ in range(3)]
        await worker.take()
        assert node.dispatcher.explain(node.run(last)) == (
            "worker web offers no slots, with 1 of 2 busy; its event loop may be blocked"
        )
        worker.credit(1)
        await worker.take()
        assert node.dispatcher.explain(node.run(last)) == (
            "all 2 slots of the workers that offer handler 'h' are busy"
        )


@virtual
async def test_runs_that_are_always_released_leave_a_rate_limit_to_later_runs():
    async with Node() as node:
        await node.propose(c.UseSchema(11))
        await node.create(overlap=Overlap.ALLOW)
        rate = {"rate_runs": 1, "rate_interval_ms": 1_000, "burst": 1}
        await node.propose(c.SetGate(node.request(), ScopeKind.QUEUE, "default", 0, 0, **rate))
        worker = node.worker(slots=8)
        await worker.greet()
        for _ in range(40):
            await node.trigger()

        async def hand_back_one():
            (item,) = await worker.take()
            await worker.report(worker_pb2.Completions.Item(lease=item.lease, released=True))
            worker.credit(8)
            return item.lease.run

        for _ in range(400):
            await hand_back_one()
        later = await node.trigger()
        assert later in [await hand_back_one() for _ in range(41)]
