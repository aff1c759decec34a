"""The day that work is for is fixed when it is accepted, whatever happens to its job."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.features.test_moved_days import HONOLULU, NOON, TOKYO, daily, january, shop
from tocsin import Cron, Job, Param, Worker
from tocsin.testing import Cluster

__all__ = ["shop"]

NIGHTLY = daily(1, TOKYO)  # 16:00 UTC on the day before


async def lose_schedule(shop, **fields):
    await shop.client.apply_job(replace(shop.job(NIGHTLY, **fields), schedules=()))


@pytest.mark.parametrize("keep_runs", [0, 1])
async def test_failed_and_waiting_nights_keep_their_days_without_a_schedule(shop, keep_runs):
    shop.failing = {("bill", 5), ("bill", 6)}
    await shop.deploy(NIGHTLY, keep_runs=keep_runs)
    await shop.cluster.advance("2d")
    await shop.client.pause_queue("default")
    await shop.cluster.advance("1d")
    shop.failing.clear()
    await lose_schedule(shop, keep_runs=keep_runs)
    await shop.client.resume_queue("default")
    await shop.client.repair_undone("default/bill")
    assert sorted(await shop.days("1h")) == [5, 6, 7]


async def test_a_failed_part_keeps_its_day_without_a_schedule(shop):
    shop.failing = {("bill", 5)}
    await shop.deploy(NIGHTLY, parts=["acme"])
    await shop.cluster.advance("1d")
    shop.failing.clear()
    await lose_schedule(shop, parts=["acme"])
    await shop.client.repair_undone("default/bill")
    assert await shop.days("1h") == [5]


async def test_skipped_times_keep_their_days_when_a_frequent_job_changes_its_zone(shop):
    await shop.deploy(Cron("0 1,2 * * *", TOKYO), latest_only=False)
    await shop.client.pause_job("bill")
    await shop.cluster.advance("1d")
    await shop.deploy(Cron("0 3,4 1 6 *"), latest_only=False)
    await shop.client.resume_job("bill")
    await shop.client.repair_undone("default/bill")
    assert await shop.days("1h") == [5, 5]


async def test_a_deleted_jobs_rows_keep_their_days(shop):
    shop.failing = {("bill", 5)}
    await shop.deploy(NIGHTLY)
    await shop.cluster.advance("1d")
    shop.tocsin("job delete bill --yes")
    await shop.cluster.advance("1m")
    shop.failing.clear()
    await lose_schedule(shop)
    await shop.client.repair_undone("default/bill")
    assert await shop.days("1h") == [5]


async def test_a_timer_keeps_its_day_when_its_parameter_names_another_zone(shop):
    job = Job(name="bill", handler="dated", params=[Param("day", default=f"today in {TOKYO}")])
    await shop.client.apply_job(job)
    await shop.client.trigger("bill", at=january(4, 20))
    await shop.client.apply_job(replace(job, params=[Param("day", default="today")]))
    await shop.client.trigger("bill", at=january(4, 21))
    assert await shop.days() == [5, 4]


async def test_a_followers_repair_keeps_the_day_of_an_upstream_run_that_is_gone(shop):
    shop.failing = {("bill", 5), ("bill", 6), ("bill", 7)}
    await shop.deploy(NIGHTLY, keep_runs=1)
    await shop.client.apply_job(replace(shop.job(NIGHTLY, "report", after=["bill"]), schedules=()))
    await shop.cluster.advance("3d")
    shop.failing.clear()
    await lose_schedule(shop, keep_runs=1)
    await shop.client.repair_undone("default/bill")
    assert sorted(await shop.days("1h", "report")) == [5, 6, 7]


def billing_at(hour, days):
    """An application whose job `bill` records its days. Without an hour, it lacks that job."""
    worker = Worker(app="shop")

    @worker.job
    async def other(): ...

    if hour is not None:

        @worker.job(cron=f"0 {hour} * * *", params={"day": "today"})
        async def bill(day: str):
            days.append(int(day[-2:]))

    return worker


async def days_after_a_removal(first_hour, steps, *, is_retired):
    """Removes the job at noon on the 5th. A step is an hour to sync, None, "repair" or a wait."""
    days = []
    async with Cluster.embedded(now="2027-01-04T00:00:01Z") as cluster:
        first = billing_at(first_hour, days)
        await first.sync_async(cluster.client)
        await cluster.serve(first)
        await cluster.advance(NOON)
        if is_retired:
            await cluster.client.trigger("bill", delay="100d")
        for step in None, *steps, "repair":
            if step == "repair":
                await cluster.client.repair_undone("default/bill", gap=True)
                await cluster.advance("1m")
            elif isinstance(step, str):
                await cluster.advance(step)
            else:
                await billing_at(step, days).sync_async(cluster.client)
        await cluster.advance("2027-01-10T23:59:00Z")
    return sorted(days)


@pytest.mark.parametrize("is_retired", [False, True], ids=["deleted", "retired"])
@pytest.mark.parametrize("absence", ["1h", "6h", "4d1h"])
@pytest.mark.parametrize("hours", [(9, 17), (23, 5), (23, 17), (9, 9, 17)], ids=str)
async def test_a_job_that_returns_with_another_hour_runs_each_day_once(hours, absence, is_retired):
    days = await days_after_a_removal(hours[0], (absence, *hours[1:]), is_retired=is_retired)
    assert days == list(range(4, 11))


@pytest.mark.parametrize("is_retired", [False, True], ids=["deleted", "retired"])
@pytest.mark.parametrize(
    ("first_hour", "steps"),
    [
        (9, ("1d", 17, "1h", 5)),
        (9, ("1d", 17, "1h", None, "6h", 5)),
        (17, ("1d", 5, "1h", 23)),
        (17, ("1d", 5, "repair", 23)),
        (17, ("1d", 5, "1h", None, "1h", 23)),
        (9, ("1d", 9, "repair", 17)),
    ],
    ids=str,
)
async def test_a_job_whose_hour_moves_after_its_return_runs_each_day_once(
    first_hour, steps, is_retired
):
    assert await days_after_a_removal(first_hour, steps, is_retired=is_retired) == [*range(4, 11)]


async def test_a_rollback_does_not_list_a_day_that_ran_in_an_earlier_zone(shop):
    await shop.deploy(daily(17, TOKYO))
    await shop.cluster.advance("2027-01-05T16:00:00Z")
    await shop.deploy(daily(17, HONOLULU))
    await shop.cluster.advance("2027-01-06T01:00:00Z")
    await shop.deploy(daily(17))
    await shop.cluster.advance("2027-01-07T03:20:00Z")
    shop.tocsin("namespace pause default")
    await shop.deploy(daily(17, HONOLULU))
    shop.tocsin("job reconcile default/ --yes")
    shop.tocsin("namespace resume default")
    await shop.client.repair_undone("default/bill")
    assert sorted(await shop.days("2027-01-09T12:00:00Z")) == [4, 5, 6, 7, 8]


async def test_a_backfill_beside_a_backlog_is_due_at_its_own_time():
    worker, calls = Worker(), []

    @worker.handler(name="post")
    async def post(ctx, account: str):
        calls.append(ctx.due_time - ctx.nominal_time)

    start = datetime(2027, 1, 1, 0, 0, 30, tzinfo=UTC)
    async with Cluster.embedded(now=start) as cluster:
        client = cluster.client
        key = {"params": {"account": "a"}, "concurrency_key": "a-{{param.account}}"}
        await client.apply_job(
            "post", handler="post", cron="* * * * *", overlap="in_order", jitter="20s", **key
        )
        await client.pause_job("post")
        await cluster.advance("5m")
        await client.resume_job("post", skip=True)
        await cluster.advance("110m")
        await client.backfill("post", start, start + timedelta(minutes=5))
        await cluster.advance("1s")
        await cluster.serve(worker)
        await cluster.advance("1m")
    assert len(calls) > 110
    (jitter,) = set(calls)
    assert timedelta() < jitter < timedelta(seconds=20)
