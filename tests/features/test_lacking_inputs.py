"""`backfill --downstream` starts no run whose other input does not exist."""

from collections import defaultdict
from datetime import UTC, datetime

import pytest

from tocsin import Cron, Every, Job, Need, Permanent, Worker
from tocsin.testing import Cluster

PERIOD = datetime(2026, 12, 1, tzinfo=UTC), datetime(2026, 12, 26, tzinfo=UTC)
DAYS = list(range(1, 26))  # more than a backfill starts at once


class Pipeline:
    """`publish` needs `orders` and `visits`, and `mail` needs `orders` and `publish`."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.done = defaultdict(list)
        self.failing = set()
        self.worker = Worker()
        self.worker.add_handler("work", self.work)

    async def work(self, ctx):
        name, day = ctx.job.removeprefix("default/"), ctx.nominal_time.day
        if (name, day) in self.failing:
            raise Permanent("broken")
        self.done[name].append(day)

    async def define(self, name, *needs, schedule=None):
        schedules, needed = [schedule or Cron("0 2 * * *")], list(map(Need, needs))
        await self.client.apply_job(
            Job(
                name=name, handler="work", schedules=schedules, needs=needed, overlap_policy="ALLOW"
            )
        )

    async def backfill(self, name, *, downstream=True):
        return await self.client.backfill(name, *PERIOD, again=True, downstream=downstream)

    async def days(self, name):
        await self.cluster.advance("1m")
        return sorted(self.done[name])


@pytest.fixture
async def etl():
    async with Cluster.embedded(now="2027-01-05T12:00:00Z") as cluster:
        etl = Pipeline(cluster)
        await etl.define("orders")
        await etl.define("visits")
        await etl.define("publish", "orders", "visits")
        await etl.define("mail", "orders", "publish")
        yield etl


async def test_the_run_is_left_out_until_both_inputs_are_backfilled(etl):
    await etl.cluster.serve(etl.worker)
    plan = await etl.backfill("orders")
    assert not plan.downstream
    assert "default/publish is left out for 25 times" in plan.notes[0]
    assert "needs default/visits" in plan.notes[0]
    assert "default/mail is left out" in plan.notes[1]
    assert await etl.days("orders") == DAYS
    assert await etl.days("publish") == await etl.days("mail") == []
    (note,) = (await etl.backfill("visits")).notes
    assert "new idempotency keys" in note
    assert await etl.days("publish") == await etl.days("mail") == DAYS


async def test_the_second_backfill_need_not_wait_for_the_first(etl):
    etl.failing.add(("orders", 20))
    await etl.backfill("orders")
    (note,) = (await etl.backfill("visits")).notes
    assert "new idempotency keys" in note
    await etl.cluster.serve(etl.worker)
    assert await etl.days("publish") == [day for day in DAYS if day != 20]
    etl.failing.clear()
    day = datetime(2026, 12, 20, 2, tzinfo=UTC)
    await etl.client.backfill("orders", day, day, again=True, downstream=True)
    assert await etl.days("publish") == await etl.days("mail") == DAYS


async def test_a_failed_input_is_lacking_too(etl):
    await etl.cluster.serve(etl.worker)
    etl.failing.add(("visits", 7))
    await etl.backfill("visits", downstream=False)
    await etl.cluster.advance("1m")
    plan = await etl.backfill("orders")
    assert "left out at 2026-12-07T02:00:00Z" in plan.notes[0]
    assert await etl.days("publish") == [day for day in DAYS if day != 7]


async def test_a_backfill_of_the_job_itself_overrides_the_need(etl):
    await etl.cluster.serve(etl.worker)
    await etl.define("visits", schedule=Every("1d"))  # It has no times before its creation.
    assert "needs default/visits" in (await etl.backfill("orders")).notes[0]
    assert await etl.days("publish") == []
    await etl.backfill("publish")
    assert await etl.days("publish") == await etl.days("mail") == DAYS
