"""Runs that are granted in the entry that makes them, and those for which too much was expected."""

import asyncio
from typing import Any

from tests.support.leader import JOB, Node, together, virtual
from tocsin_node.core import command as c
from tocsin_node.core.model import Run, ScopeKind
from tocsin_node.core.result import Applied, Rejected
from tocsin_node.leader.dispatch.dispatcher import AHEAD_MAX


def trigger(node: Node, name: str = JOB, payload: bytes | None = None) -> c.TriggerJob:
    return c.TriggerJob(node.request(), name, payload)


async def execute(node: Node, *batch: c.Command) -> list[Any]:
    """Proposes together, as the ticker and the API do; what each gave."""
    results = await node.dispatcher.execute_many(batch)
    assert len(results) == len(batch)
    return [result.value if isinstance(result, Applied) else result for result in results]


def is_granted_ahead(run: Run) -> bool:
    """Fencing tokens are log indexes."""
    return run.last_token == run.origin.create_index


@virtual
async def test_a_run_is_given_out_in_the_entry_that_fires_its_job() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        await node.create(every_s=10, payload=b"usual")
        for _ in range(3):
            (item,) = await worker.take()
            assert is_granted_ahead(node.run(item.lease.run))
            assert item.payload == b"usual"
            await worker.succeed(item.lease)
            worker.credit(10)


@virtual
async def test_a_run_is_given_out_in_the_entry_that_triggers_its_job() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        await node.create(payload=b"usual")
        (run,) = await execute(node, trigger(node, payload=b"special"))
        (item,) = await worker.take()
        assert (item.lease.run, item.payload) == (run.name, b"special")
        assert is_granted_ahead(node.run(run.name))


@virtual
async def test_no_run_is_given_out_past_one_that_is_ready() -> None:
    async with Node() as node:
        worker = node.worker(slots=1)
        await worker.greet()
        await node.create("default/first")
        await node.create("default/second")
        # When the second is proposed, the first is ready and the dispatcher had no turn yet.
        first, (second,) = await together(
            node.trigger("default/first"), execute(node, trigger(node, "default/second"))
        )
        assert await worker.take_runs(1) == [first]
        assert node.run(second.name).last_token == 0


@virtual
async def test_many_runs_are_given_out_in_their_order() -> None:
    async with Node() as node:
        worker = node.worker(slots=AHEAD_MAX + 1)
        await worker.greet()
        for number in range(AHEAD_MAX + 1):
            # Each is the first job of its namespace, so they do not fire in order of priority.
            await node.create(f"team{number}/job", every_s=10, priority=number % 10)
        taken = await worker.take_runs(AHEAD_MAX + 1)
        priorities = [node.state.template_of(node.run(name)).priority for name in taken]
        assert priorities == sorted(priorities, reverse=True)
        assert not any(is_granted_ahead(node.run(name)) for name in taken)


@virtual
async def test_where_no_run_is_made_nothing_is_held_back() -> None:
    async with Node() as node:
        worker = node.worker(slots=1)
        await worker.greet()
        job = await node.create()
        delete = c.DeleteJob(node.request(), JOB, 0, cancel_active=False)
        _, refused = await execute(node, delete, trigger(node))
        assert isinstance(refused, Rejected)
        assert (await node.create()).uid > job.uid
        await execute(node, trigger(node))
        await worker.take_runs(1)


@virtual
async def test_a_run_that_must_wait_after_all_is_given_out_when_it_may() -> None:
    async with Node() as node:
        worker = node.worker(slots=1)
        await worker.greet()
        await node.create()
        pause = c.PauseGate(node.request(), ScopeKind.QUEUE, "default", True, "night")
        _, run = await execute(node, pause, trigger(node))
        await asyncio.sleep(5)
        assert worker.silent()
        await node.propose(c.PauseGate(node.request(), ScopeKind.QUEUE, "default", False, ""))
        assert await worker.take_runs(1) == [run.name]


@virtual
async def test_jobs_that_keep_their_runs_apart_go_one_after_the_other() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        await node.create()
        first, second = await execute(node, trigger(node), trigger(node))
        (item,) = await worker.take()
        assert item.lease.run == first.name
        await asyncio.sleep(1)
        assert worker.silent()
        await worker.succeed(item.lease)
        worker.credit(10)
        assert await worker.take_runs(1) == [second.name]


@virtual
async def test_a_start_deadline_or_a_key_with_room_does_not_cost_a_second_entry() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        await node.create(start_deadline_ms=60_000)
        for name in "abc":
            await node.create(f"default/{name}", concurrency_key="db", max_concurrent_per_key=2)
        names = [JOB, "default/a", "default/b", "default/c"]
        runs = await execute(node, *(trigger(node, name) for name in names))
        assert [is_granted_ahead(node.run(run.name)) for run in runs] == [True, True, True, False]
        assert len(await worker.take_runs(3)) == 3
        await asyncio.sleep(1)
        assert worker.silent()


@virtual
async def test_a_run_that_is_made_after_its_grant_was_refused_is_given_out_without_an_error() -> (
    None
):
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        job, late = await node.create(), trigger(node)
        delete = c.DeleteJob(node.request(), JOB, 0, cancel_active=False)
        create = c.CreateJob(
            node.request(), JOB, job.spec, (), c.Plan(job.mark_time_ms, None, None)
        )
        (_, refused), (_, made) = await together(
            execute(node, delete, late), node.replica.execute_many([create, late])
        )
        assert isinstance(refused, Rejected)
        assert await worker.take_runs(1) == [made.value.name]
