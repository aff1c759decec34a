"""A run that is retried by hand keeps its place among its job's runs."""

from datetime import UTC, datetime

import pytest

from tocsin import Cron, Job, RetryPolicy, Worker
from tocsin.testing import Cluster


@pytest.mark.parametrize("parts", [0, 1])
@pytest.mark.parametrize("new_leader", [False, True])
async def test_a_retried_day_of_a_held_backfill_runs_before_the_later_days(parts, new_leader):
    ran, broken = [], {3}

    async def step(ctx):
        if ctx.nominal_time.day in broken:
            raise RuntimeError("broken")
        ran.append(ctx.nominal_time.day)

    worker = Worker()
    worker.add_handler("step", step)
    async with Cluster.embedded(now="2027-03-06T12:00:00Z") as cluster:
        client = cluster.client
        await cluster.serve(worker)
        options = {"retry_policy": RetryPolicy(max_attempts=1), "pause_after_failures": 1}
        job = Job(name="a", handler="step", schedules=[Cron("@daily")], parts=parts, **options)
        await client.apply_job(job)
        await client.backfill("a", datetime(2027, 3, 1, tzinfo=UTC), again=True, request_id="x")
        await cluster.advance(10)
        assert ran == [1, 2]
        broken.clear()
        await client.retry_runs(["default/a/20270303T000000Z~x"])
        if new_leader:
            await cluster.kill_leader()
        await client.resume_job("a")
        await cluster.advance(10)
        assert ran == [1, 2, 3, 4, 5, 6]
