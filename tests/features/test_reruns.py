"""Backfills and retries run each time once, with a definition and values that fit."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.pipeline import day
from tocsin import Cron, Job, Param, RetryPolicy, Worker
from tocsin.errors import Permanent
from tocsin.testing import Cluster


async def test_a_backfill_replaces_a_lapsed_run():
    seen = []

    async def work(ctx, version):
        seen.append((ctx.covers_from.hour, ctx.covers_to.hour, version))

    worker, hours = Worker(), [Cron("0 1-3 * * *")]
    worker.add_handler("work", work)
    async with Cluster.embedded() as cluster:
        client, fields = cluster.client, {"name": "rollup", "handler": "work", "schedules": hours}
        await client.apply_job(Job(name="ingest", handler="nobody", schedules=hours))
        deadline = timedelta(minutes=90)
        await client.apply_job(
            Job(**fields, payload=Job.json(version="old"), start_deadline=deadline)
        )
        await cluster.advance("5h")
        await client.apply_job(Job(**fields, payload=Job.json(version="new"), needs=["ingest"]))
        await cluster.serve(worker)
        await client.backfill("rollup", datetime(2027, 1, 1, tzinfo=UTC))
        await cluster.advance("5m")
        assert seen == []
        await client.update_job("rollup", needs=[])
        await cluster.advance("5m")
        assert sorted(seen) == [(1, 1, "new"), (2, 2, "new"), (3, 3, "new")]


async def states(p, job):
    return sorted(run.state for run in await p.cluster.runs(job) if "~" in run.name)


async def test_a_backfill_can_be_cancelled_after_it_has_created_all_its_runs(p):
    await p.job("a", "0 0 * * *")
    await p.job("b", "0 0 * * *", "a")
    await p.client.pause_job("a", hold=True)
    for first in 1, 3:
        start = datetime(2027, 2, first, tzinfo=UTC)
        await p.client.backfill("a", start, start + timedelta(1), again=True, downstream=True)
        await p.cluster.advance(5)
    assert (await p.client.get_backfill("a")).end_time is not None
    assert await p.client.cancel_backfill("b") is None  # its runs belong to the backfill of a
    assert await states(p, "b") == ["PENDING"] * 4
    found = await p.client.cancel_backfill("a")
    assert (found.cancelled, found.unfinished_count) == (True, 0)
    assert await states(p, "a") == await states(p, "b") == ["CANCELLED"] * 4


async def test_cancelling_a_backfill_cancels_runs_that_wait_for_a_retry(p):
    await p.job("a", "0 0 * * *", retry_policy=RetryPolicy(initial_backoff=timedelta(minutes=5)))
    p.broken.add("a 01 00:00")
    await p.client.backfill("a", day(1), day(1), again=True)
    await p.cluster.advance(5)
    assert await states(p, "a") == ["RETRY_WAIT"]
    await p.client.cancel_backfill("a")
    assert await states(p, "a") == ["CANCELLED"]


async def test_a_finished_backfill_is_not_marked_as_cancelled(p):
    await p.job("a", "0 0 * * *")
    await p.client.backfill("a", day(1), day(1), again=True)
    await p.cluster.advance(5)
    assert not (await p.client.cancel_backfill("a")).cancelled


OLD = [Param("days", default="7"), Param("stage", choices=["test", "prod"], default="test")]


class Purge:
    """A job whose triggered run has failed, or waits for a worker."""

    def __init__(self, cluster):
        self.cluster, self.client, self.seen = cluster, cluster.client, []

    async def start(self, declared, *, queue="default", **trigger):
        async def purge(ctx, **values):
            self.seen.append(values)
            raise Permanent("broken")

        worker = Worker()
        worker.add_handler("purge", purge)
        await self.cluster.serve(worker)
        await self.define(declared, queue=queue)
        self.run = (await self.client.trigger("purge", **trigger)).name
        await self.cluster.advance(1)
        self.seen.clear()

    async def define(self, params, **fields):
        await self.client.apply_job(Job(name="purge", handler="purge", params=params, **fields))

    async def retry(self):
        (result,) = await self.client.retry_runs([self.run], current_definition=True, check=False)
        await self.cluster.advance(1)
        return result


@pytest.fixture
async def purge():
    async with Cluster.embedded() as cluster:
        yield Purge(cluster)


@pytest.mark.parametrize(
    ("days", "new"),
    [
        ("30", [*OLD, Param("customer")]),
        ("all", [Param("days", default=7), OLD[1]]),
        ("30", [Param("days", default=7, maximum=10), OLD[1]]),
        ("30", [OLD[0], Param("stage", choices=["test"], default="test")]),
        ("30", [*OLD, Param("limit", default=5, maximum=8)]),  # the run's argument is above it
    ],
)
async def test_a_run_cannot_take_a_definition_that_refuses_its_values(purge, days, new):
    await purge.start(OLD, params={"days": days, "stage": "prod"}, args={"limit": 9})
    await purge.define(new)
    assert (await purge.retry()).reason == "PARAMS_CHANGED"
    swept = await purge.client.retry_matching("state=FAILED", "default", current_definition=True)
    await purge.cluster.advance(1)
    assert (swept.changed_count, purge.seen) == (0, [])
    assert (await purge.client.retry_runs([purge.run]))[0].ok


async def test_values_that_the_new_definition_allows_arrive_with_its_types(purge):
    await purge.start(OLD, params={"days": "30"}, args={"limit": 9})
    await purge.define([Param("days", default=7), OLD[1], Param("limit", default=5)])
    assert (await purge.retry()).ok
    assert purge.seen == [{"days": 30, "stage": "test", "limit": 9}]


async def test_a_waiting_run_is_not_moved_to_a_definition_that_refuses_its_values(purge):
    await purge.start(OLD, queue="unserved")
    await purge.define([*OLD, Param("customer")])
    await purge.cluster.advance(1)
    assert purge.seen == []
    assert (await purge.client.get_run(purge.run)).state == "PENDING"


async def test_a_wait_reason_names_only_needed_jobs_of_another_namespace(p):
    await p.job("blue/hidden", "0 1 * * *")
    await p.job("blue/feed", "0 1 * * *", "blue/hidden", needs_timeout=timedelta(minutes=1))
    await p.job("blue/load", "0 1 * * *", "blue/feed")
    await p.job("red/load", "0 1 * * *", "blue/feed")
    p.broken.add("hidden 01 01:00")
    await p.to("01 01:10")
    (own,), (other,) = await p.cluster.runs("blue/load"), await p.cluster.runs("red/load")
    assert "run: tocsin job repair blue/hidden --run blue/hidden/20270301T01" in own.state_reason
    assert "run: tocsin job repair blue/feed" in other.state_reason
    assert "hidden" not in other.state_reason


async def test_a_renamed_parameter_does_not_replace_a_given_value_with_its_default(purge):
    await purge.start([Param("customer", default="all")], params={"customer": "acme"})
    await purge.define([Param("client", default="all")])
    assert (await purge.retry()).reason == "PARAMS_CHANGED"
    await purge.define([])
    assert (await purge.retry()).ok


async def test_a_backfill_leaves_a_skipped_time_that_has_succeeded_since(p):
    await p.job("a", "0 * * * *", misfire_policy="SKIP")
    await p.client.pause_job("a", hold=False)
    await p.to("01 03:30")
    await p.client.resume_job("a")
    await p.client.backfill("a", day(1, 2), day(1, 2), again=True)
    await p.cluster.advance(5)
    assert (await p.client.backfill("a", day(1, 1), day(1, 3))).total_count == 2
    await p.cluster.advance(5)
    assert p.of("a") == ["01 02:00", "01 01:00", "01 03:00"]
