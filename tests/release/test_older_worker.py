"""A worker of the previous release with current nodes."""

import signal
from datetime import timedelta

from tests.support.cluster import PATIENCE_S, running
from tests.support.released import until_shards_use
from tocsin import AsyncClient, Job, RetryPolicy
from tocsin_node.core.command import SCHEMA

WORKER = """
import asyncio, pathlib, sys
from tocsin import Worker

worker = Worker(sys.argv[1])

@worker.handler
async def endless(context):
    pathlib.Path(sys.argv[2]).touch()
    await asyncio.Event().wait()

worker.run()
"""


async def test_a_kill_during_its_drain_is_an_uncounted_drain(released, tmp_path):
    mark, once = tmp_path / "started", RetryPolicy(max_attempts=1)
    lease = timedelta(seconds=5)
    job = Job(
        name="slow", handler="endless", retry_policy=once, uncounted_drains=1, lease_duration=lease
    )
    with running(tmp_path, 1) as cluster:
        scratch = cluster.scratch
        scratch.environment["worker"] = released
        scratch.start("worker", ["-c", WORKER, str(scratch.config), str(mark)])
        async with AsyncClient(str(scratch.config), timeout=PATIENCE_S) as client:
            await until_shards_use(cluster, client, SCHEMA, [0])
            await client.create_job(job)
            name = (await client.trigger("slow")).name

            async def has_started():
                return mark.exists()

            async def is_draining():
                return any(each.draining for each in await client.list_workers())

            async def has_ended():
                return (await client.get_run(name)).state.name != "LEASED"

            await cluster.until("the handler starts", has_started)
            scratch.processes["worker"].send_signal(signal.SIGTERM)
            await cluster.until("the leader knows of the drain", is_draining)
            scratch.processes["worker"].kill()
            await cluster.until("the lease expires", has_ended)
            run = await client.get_run(name)
    (attempt,) = run.attempts
    assert (attempt.outcome.name, attempt.error.kind) == ("LEASE_EXPIRED", "draining")
    assert run.state.name == "RETRY_WAIT"
