"""The alarm for leases, runs and jobs that the leader's loops have overlooked."""

import asyncio

import pytest

from tests.support.leader import JOB, Node, keep, until, virtual
from tocsin_node.core import command as c
from tocsin_node.core.model import AttemptOutcome, ScopeKind


def alarms(node: Node) -> list[str]:
    return node.replica.alarms.by_kind(leads=True)["overlooked"]


async def assert_reported_until_the_next_leader(node: Node, name: str) -> None:
    await until(lambda: alarms(node), within_s=45)
    (alarm,) = alarms(node)
    assert f" {name};" in alarm
    await node.depose()
    node.elect()
    await asyncio.sleep(60)
    assert alarms(node) == []


@pytest.mark.parametrize("renewed", [False, True])
@virtual
async def test_a_lease_that_left_the_agenda_is_reported(renewed) -> None:
    async with Node() as node:
        await node.create(lease_duration_ms=4_000)
        run = await node.trigger()
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        if renewed:
            await worker.heartbeat(item.lease)
        await worker.close()
        node.leases._agenda.clear()
        await assert_reported_until_the_next_leader(node, run)


@virtual
async def test_a_run_that_the_dispatcher_lost_is_reported() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        await asyncio.sleep(1)
        node.dispatcher._placement.remove([run])
        await assert_reported_until_the_next_leader(node, run)


@virtual
async def test_a_due_job_that_the_ticker_does_not_fire_is_reported() -> None:
    async with Node() as node:
        await node.create(every_s=5)
        await node.ticker.stop()
        await assert_reported_until_the_next_leader(node, JOB)


@virtual
async def test_long_attempts_and_runs_that_wait_for_a_reason_are_not_reported() -> None:
    async with Node() as node:
        await node.create(every_s=1)
        await node.create("default/unserved", every_s=1, handler="other")
        await node.create("default/held", every_s=1, queue="paused")
        await node.propose(c.PauseGate(node.request(), ScopeKind.QUEUE, "paused", True, ""))
        worker = node.worker(queues=["default", "paused"])
        await worker.greet()
        (item,) = await worker.take()
        for _ in range(20):
            await keep(worker, item.lease, seconds=5)
            assert alarms(node) == []


@virtual
async def test_a_blocked_run_that_could_start_is_reported(monkeypatch) -> None:
    async with Node() as node:
        await node.create()
        worker = node.worker()
        await worker.greet()
        first = await node.trigger()
        await worker.take()
        run = await node.trigger()
        monkeypatch.setattr(node.dispatcher._placement, "_unblock", lambda scope: ())
        await node.propose(c.Complete(first, node.run(first).last_token, AttemptOutcome.SUCCEEDED))
        await keep(worker, seconds=35)
        await assert_reported_until_the_next_leader(node, run)
