"""`uncounted_drains`: attempts that a drain stops do not use up a run's attempts."""

import asyncio
from datetime import timedelta

import pytest

from tocsin import Job, RetryPolicy, RunState, Worker
from tocsin.testing import Cluster


@pytest.mark.parametrize("uncounted", [0, 2])
async def test_drains_are_uncounted_up_to_the_bound_and_again_after_a_manual_retry(uncounted):
    starts = asyncio.Queue()
    loop = asyncio.get_running_loop()

    async def handler(ctx):
        loop.call_soon_threadsafe(starts.put_nowait, (ctx.attempt, ctx.max_attempts))
        await asyncio.Event().wait()

    async with Cluster.embedded() as c, asyncio.timeout(60):
        once = RetryPolicy(max_attempts=1)
        job = Job(name="a", handler="h", retry_policy=once, uncounted_drains=uncounted)
        await c.client.apply_job(job)
        run = await c.client.trigger("a")
        for number in range(1, uncounted + 2):
            worker = Worker(worker_id=f"w{number}")
            worker.add_handler("h", handler)
            await c.serve(worker)
            assert await starts.get() == (number, number)
            held = await c.client.get_run(run.name)
            assert held.uncounted_drains_left == uncounted + 1 - number
            await c.client.drain_worker(f"w{number}", deadline=timedelta(0))
        ended = await run.wait()
        used = f"draining: {uncounted + 1} of {uncounted + 1} attempts used"
        assert (ended.state, ended.state_reason) == (RunState.FAILED, used)
        await c.client.retry_runs([run.name])
        again = await c.client.get_run(run.name)
        assert (again.max_attempts, again.uncounted_drains_left) == (1, uncounted)
