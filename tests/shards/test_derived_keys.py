"""A handler's triggers keep their idempotency keys when its namespace moves to another shard."""

import asyncio

from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Permanent, Snooze, Worker


async def test_a_repair_after_a_move_repeats_no_effect(tmp_path):
    async with sharded(tmp_path, 1) as cluster, cluster.client() as client:
        worker, calls, wakes = Worker(client.nodes), [], []

        @worker.handler
        async def mail(ctx, to):
            calls.append((to, ctx.idempotency_key))

        @worker.handler
        async def campaign(ctx):
            wakes.append(ctx.attempt)
            if len(wakes) == 1:
                await ctx.save_checkpoint_async(b"page 2")
                raise Snooze(0.01)
            await client.trigger("red/mail", args={"to": "now"})
            await client.trigger("red/mail", args={"to": "later"}, delay="1h")
            if len(wakes) == 2:
                raise Permanent

        await client.apply_job("red/mail", handler="mail", overlap="allow")
        await client.apply_job("red/campaign", handler="campaign")
        stop = asyncio.Event()
        serving = asyncio.create_task(worker.serve(stop))
        try:
            run = await client.trigger("red/campaign")
            assert (await run.wait(timeout=60)).state == "FAILED"
            await until(lambda: calls)
            shard = await cluster.add_shard()
            await client.wait_for_move(await client.move_namespaces(["red"], to=shard))
            await client.repair_undone("red/campaign")
            await client.wait_for_runs([await client.get_run(run.name)], timeout=60, check=True)
            async for timer in client.list_runs("red/mail", "state=PENDING"):
                if timer.deferred:
                    await client.reschedule_run(timer.name, delay=0)
            await until(lambda: len(calls) == 4)
        finally:
            stop.set()
            await serving
        assert sorted(to for to, _ in set(calls)) == ["later", "now"]
