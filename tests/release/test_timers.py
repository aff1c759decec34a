"""Keys and batched times through an upgrade from 0.4.0, whose leader would ignore them."""

import asyncio
from datetime import timedelta

import pytest

from tests.release.test_held_upgrade import lost_and_restored, refusal
from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_4, until_shards_use
from tests.support.upgrades import back_up_release, make_leader
from tocsin import AsyncClient, FailedPrecondition, Job, Trigger
from tocsin_node.core.command import SCHEMA


@pytest.mark.parametrize("release", [V0_4], ids=str)
async def test_timers_are_refused_until_the_upgrade_and_then_batched(mixed, release, released):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:

        async def concurrently(count):
            calls = (client.trigger("a", delay="1d", args={"n": n}) for n in range(count))
            runs = await asyncio.gather(*calls)
            assert {run.due_time - run.create_time for run in runs} == {timedelta(days=1)}
            return runs

        await client.create_job(Job(name="a", handler="h"))
        for leader in "n1", "n2":
            await make_leader(mixed, client, leader)
            for call in (
                lambda: client.trigger("a", key="k"),
                lambda: client.trigger("a", key="k", delay="1h"),
                lambda: client.trigger_many(["a", Trigger("a", delay="1h")]),
                lambda: client.cancel_by_key("a", "k"),
            ):
                with pytest.raises(FailedPrecondition) as caught:
                    await call()
                assert caught.value.reason == "SCHEMA_TOO_OLD"
            await concurrently(5)
        assert len([run async for run in client.list_runs()]) == 10
        await back_up_release(mixed, client, backup := mixed.scratch.folder / "before")

        mixed.start_node("n1", released=False)
        await until_shards_use(mixed, client, SCHEMA, [0])
        assert (await client.trigger("a", key="k")).key == "k"
        assert len({run.revision for run in await concurrently(500)}) <= 10, "log entries"

        client.timeout = 3 * PATIENCE_S
        async with lost_and_restored(mixed, released, backup):
            delayed = asyncio.ensure_future(concurrently(10))
            keyed = asyncio.ensure_future(client.trigger("a", key="k"))
            batch = asyncio.ensure_future(client.trigger_many([Trigger("a", delay="1h")]))
        await delayed
        assert {(await refusal(each)).reason for each in (keyed, batch)} == {"SCHEMA_TOO_OLD"}
        await concurrently(10)
        assert len([run async for run in client.list_runs()]) == 30
