"""A job's rate holds while its namespace moves between real shards."""

import time

from tests.shards.test_moves import move, serving
from tests.support.shards import sharded
from tocsin import Job


async def test_the_target_waits_for_the_rate(tmp_path):
    calls = []

    async def handler(context):
        calls.append(time.monotonic())

    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await cluster.place("a", 0)
        await client.create_job(Job(name="a/mail", handler="h", rate="1/5s"))
        async with serving(cluster, handler):
            triggered = time.monotonic()
            await (await client.trigger("a/mail")).wait(20)
            second = await client.trigger("a/mail")
            await move(client, "a", to=1)
            await second.wait(30, check=True)
    assert calls[1] - triggered >= 5
