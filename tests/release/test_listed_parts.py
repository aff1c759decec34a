"""Listed parts between release 0.8.0 and the current code."""

import asyncio

import pytest

from tests.support.async_waiting import until
from tests.support.cluster import PATIENCE_S, running
from tests.support.released import V0_8, until_shards_use
from tocsin import AsyncClient, Worker
from tocsin_node.core.command import SCHEMA

pytestmark = pytest.mark.parametrize("release", [V0_8], ids=str)

LISTED = {"handler": "bill", "parts": {"listed": True}, "max_attempts": 1}
WORKER = """
import sys
from tocsin import Worker

worker = Worker(sys.argv[1])

@worker.handler(parts=lambda: ["acme", "globex"])
def bill(ctx):
    with open(sys.argv[2], "a") as calls:
        print(ctx.job, ctx.part, file=calls)

worker.run()
"""


async def test_a_released_worker_gets_parts_unless_its_list_is_too_short(released, tmp_path):
    calls = tmp_path / "calls"
    with running(tmp_path, 1) as cluster:
        scratch = cluster.scratch
        scratch.environment["worker"] = released
        scratch.start("worker", ["-c", WORKER, str(scratch.config), str(calls)])
        async with AsyncClient(str(scratch.config), timeout=PATIENCE_S) as client:
            await until_shards_use(cluster, client, SCHEMA, [0])
            runs = {}
            for name, min_parts in ("short", 3), ("enough", 2):
                await client.apply_job(name, min_parts=min_parts, **LISTED)
                runs[name] = await client.wait_run((await client.trigger(name)).name, PATIENCE_S)
    assert runs["short"].children.error.kind == "parts-too-few"
    assert runs["enough"].state == "SUCCEEDED"
    assert sorted(calls.read_text().splitlines()) == [
        "default/enough acme",
        "default/enough globex",
    ]


async def test_a_released_leader_gives_no_part_to_a_worker_without_listings(mixed):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=True)
    endpoints, stop, calls = str(mixed.scratch.config), asyncio.Event(), []
    old, new = Worker(endpoints), Worker(endpoints, slots=1)
    old.add_handler("bill", lambda ctx: calls.append("everyone"))
    new.add_handler("bill", lambda ctx: calls.append(ctx.part), parts=lambda: range(8))

    async def both_serve():
        return len(await client.list_workers()) == 2

    async with AsyncClient(endpoints, timeout=120) as client, asyncio.TaskGroup() as tasks:
        for worker in old, new:
            tasks.create_task(worker.serve(stop))
        try:
            await client.apply_job("bill", **LISTED)
            await until(both_serve, "both workers are connected")
            await client.wait_run((await client.trigger("bill")).name, PATIENCE_S)
        finally:
            stop.set()
    assert sorted(calls) == list("01234567")
