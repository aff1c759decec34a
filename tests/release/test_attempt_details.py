"""A current worker reports failures to a cluster that cannot store attempt details yet."""

import asyncio

from tests.support.cluster import PATIENCE_S
from tests.support.upgrades import assert_same_state, make_leader
from tocsin import AsyncClient, Job, RetryPolicy
from tocsin.workers.shell import create_shell_worker


async def test_a_mixed_cluster_keeps_the_error_and_drops_the_details(mixed):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    config, stop = str(mixed.scratch.config), asyncio.Event()
    payload, once = Job.json(command="echo why; exit 3"), RetryPolicy(max_attempts=1)
    async with AsyncClient(config, timeout=PATIENCE_S) as client, asyncio.TaskGroup() as tasks:
        await client.apply_job(
            Job(name="fails", handler="shell", payload=payload, retry_policy=once)
        )
        tasks.create_task(create_shell_worker(config).serve(stop))
        for leader in ("n1", "n2"):
            await make_leader(mixed, client, leader)
            run = await (await client.trigger("fails")).wait(timeout=PATIENCE_S)
            assert run.attempts[-1].error.message == "exit code 3\nwhy"
            assert run.attempts[-1].details is None
        await assert_same_state(mixed, client)
        stop.set()
