"""A current worker with the nodes of the previous release."""

import asyncio

from tests.api.test_failover import complete_runs, working
from tocsin import AsyncClient, Job, RetryPolicy, Worker


async def test_a_current_worker_serves_a_released_cluster(mixed):
    for node_id in mixed.scratch.node_ids[:2]:
        mixed.start_node(node_id, released=True)
    endpoints = str(mixed.scratch.config)
    async with AsyncClient(endpoints, timeout=120) as client:
        await client.create_job(Job(name="report", handler="work"))
    async with working(endpoints) as client:
        await complete_runs(client)
        assert [run.attempt_count async for run in client.list_runs()] == [1] * 6


async def test_a_worker_does_short_runs_of_a_released_cluster_once_and_drains_cleanly(mixed):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=True)
    endpoints, started, stop = str(mixed.scratch.config), asyncio.Event(), asyncio.Event()
    worker = Worker(endpoints, slots=2, drain_timeout="1s")
    calls = []

    @worker.handler
    async def short(context):
        calls.append(context.run)

    @worker.handler
    async def endless(context):
        started.set()
        await asyncio.Event().wait()

    async with AsyncClient(endpoints, timeout=120) as client, asyncio.timeout(120):
        await client.create_job(Job(name="short", handler="short", overlap_policy="ALLOW"))
        once = RetryPolicy(max_attempts=1)
        await client.create_job(
            Job(name="endless", handler="endless", retry_policy=once, uncounted_drains=1)
        )
        runs = await client.trigger_many(["short"] * 100)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(worker.serve(stop))
            await client.wait_for_runs(runs, check=True)
            name = (await client.trigger("endless")).name
            await started.wait()
            stop.set()
        done = [run async for run in client.list_runs("default/short")]
        assert {(run.attempt_count, len(run.attempts)) for run in done} == {(1, 1)}
        assert sorted(calls) == sorted(run.name for run in runs)
        run = await client.get_run(name)
        assert run.state.name == "RETRY_WAIT"
        assert [each.error.kind for each in run.attempts] == ["draining"]
