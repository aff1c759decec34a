"""A run that covers several times does them all, or the others run or are listed."""

from datetime import date

import pytest

from tocsin import Permanent, Worker
from tocsin.testing import Cluster
from tocsin_node.leader.merged_periods import MergedPeriods

NIGHTLY = {"cron": "0 1 * * *"}


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-01-01T12:00:00Z") as cluster:
        yield cluster


def night_of(ctx):
    return ctx.nominal_time.day


def period_of(ctx):
    return ctx.nominal_time.day, ctx.covers_to.day


async def after_outage(cluster, worker, length="3d"):
    """Syncs a worker's jobs, and starts it only after an outage."""
    await worker.sync_async(cluster.client)
    await cluster.advance(length)
    await cluster.serve(worker)
    await cluster.advance("20s")


async def listed(cluster):
    return sum(row.count for row in await cluster.client.list_undone("default/") if not row.quiet)


async def repair(cluster):
    await cluster.client.repair_undone("default/")
    await cluster.advance("10m")


# -- a handler that reads only its own time


# A parent starts without a worker, so only its second run covers a further night.
@pytest.mark.parametrize(("options", "owed"), [({}, 2), ({"parts": ["eu"]}, 1)])
async def test_the_other_nights_are_listed_and_a_repair_runs_each_once(cluster, options, owed):
    worker, nights, keys = Worker(app="shop"), [], set()

    @worker.job(**NIGHTLY, **options)
    def export(ctx):
        nights.append(night_of(ctx))
        keys.add(ctx.idempotency_key)

    await after_outage(cluster, worker)
    assert (len(nights), await listed(cluster)) == (3 - owed, owed)
    await cluster.advance("1d")  # A later success settles nothing.
    assert await listed(cluster) == owed
    await repair(cluster)
    assert (sorted(nights), len(keys), await listed(cluster)) == ([2, 3, 4, 5], 4, 0)


async def test_the_nights_of_a_long_pause_are_listed_without_those_that_its_schedule_lacks(cluster):
    worker, days = Worker(app="shop"), []

    def day_of(ctx):
        return ctx.nominal_time.date()

    @worker.job(cron="0 1 * * mon-fri")
    async def export(ctx):
        days.append(day_of(ctx))

    await after_outage(cluster, worker, "1s")
    await cluster.client.pause_job("export")
    await cluster.advance("147d")
    await cluster.client.resume_job("export")
    await cluster.advance("1m")
    assert (len(days), await listed(cluster)) == (1, 104)
    await repair(cluster)
    assert len(days) == len(set(days)) == 105
    assert {day.weekday() for day in days} == set(range(5))


@pytest.mark.parametrize(
    ("read", "options"),
    [
        (lambda ctx: None, NIGHTLY),
        (period_of, NIGHTLY),
        (night_of, NIGHTLY | {"latest_only": True}),
        (night_of, {"cron": "0 */6 * * *"}),
    ],
    ids=["no time", "its period", "latest only", "frequent"],
)
async def test_any_other_job_runs_once_and_owes_nothing(cluster, read, options):
    worker, calls = Worker(app="shop"), []

    @worker.job(**options)
    async def newsletter(ctx):
        calls.append(read(ctx))

    await after_outage(cluster, worker)
    assert (len(calls), await listed(cluster)) == (1, 0)


async def test_jobs_that_are_assigned_together_are_each_noticed(cluster):
    worker = Worker(app="shop")
    for name in "abc":
        worker.job(name=name, **NIGHTLY)(read_night)
    await after_outage(cluster, worker)
    assert await listed(cluster) == 6


async def read_night(ctx):
    night_of(ctx)


async def test_a_follower_gets_a_listed_night_only_with_its_repair(cluster):
    worker, reported = Worker(app="shop"), []
    export = worker.job(name="export", **NIGHTLY)(read_night)

    @worker.job(after=[export], params={"day": "today"})
    async def report(day: date):
        reported.append(day.day)

    await after_outage(cluster, worker)
    assert reported == [2]
    await repair(cluster)
    assert sorted(reported) == [2, 3, 4]


async def test_a_follower_that_reads_only_its_own_time_owes_the_others(cluster):
    worker, nights = Worker(app="shop"), []

    @worker.job(**NIGHTLY)
    async def fetch(): ...

    @worker.job(after=[fetch])
    async def export(ctx):
        nights.append(night_of(ctx))

    await after_outage(cluster, worker)
    assert await listed(cluster) == 2
    await repair(cluster)
    assert (sorted(nights), await listed(cluster)) == ([2, 3, 4], 0)


# -- a follower that needs each day


@pytest.mark.parametrize(
    ("cron", "length", "day_count"),
    [("0 1 * * *", "3d", 3), ("0 */2 * * *", "2d1m", 3), ("0 1 * * *", "120d", 120)],
)
async def test_a_follower_gets_each_day_of_a_merged_run(cluster, cron, length, day_count):
    worker, fetches, days = Worker(app="shop", tz="Asia/Tokyo"), [], []

    @worker.job(cron=cron)
    async def fetch():
        fetches.append(1)

    @worker.job(after=[fetch])
    async def clean(): ...

    @worker.job(after=[clean], params={"day": "today"}, parts=lambda: ["acme"])
    async def bill(day: date):
        days.append(day)

    await after_outage(cluster, worker, length)
    assert fetches == [1]
    assert days == sorted(set(days))
    assert (len(days), (days[-1] - days[0]).days + 1) == (day_count, day_count)


async def test_a_follower_that_is_removed_before_its_period_is_split_gets_each_day(
    cluster, monkeypatch
):
    worker, without_follower, days = Worker(app="shop"), Worker(app="shop"), []

    async def fetch(): ...

    without_follower.job(**NIGHTLY)(fetch)

    @worker.job(after=[worker.job(**NIGHTLY)(fetch)], params={"day": "today"})
    async def bill(day: date):
        days.append(day.day)

    async def lag(self, name):
        return False

    with monkeypatch.context() as patch:
        patch.setattr(MergedPeriods, "_step", lag)
        await after_outage(cluster, worker)
        await without_follower.sync_async(cluster.client)
    await cluster.advance("1m")
    assert days == [2, 3, 4]


async def test_a_followers_failed_day_is_listed_alone(cluster):
    worker, days, broken = Worker(app="shop"), [], {3}

    @worker.job(**NIGHTLY)
    async def fetch(): ...

    @worker.job(after=[fetch], params={"day": "today"})
    async def bill(day: date):
        if day.day in broken:
            raise Permanent("broken")
        days.append(day.day)

    await after_outage(cluster, worker)
    assert (days, await listed(cluster)) == ([2, 4], 1)
    broken.clear()
    await repair(cluster)
    assert (days, await listed(cluster)) == ([2, 4, 3], 0)


# -- times of one day


def totals(days, *, broken=(), read=lambda ctx: None, **options):
    worker = Worker(app="shop", tz="Asia/Tokyo")  # Its day ends at 15:00 UTC.

    @worker.job(cron="*/10 * * * *", params={"day": "today"}, **options)
    async def refresh(ctx, day: date):
        read(ctx)
        if broken:
            raise Permanent("broken")
        days.append(day.day)

    return worker


async def test_a_frequent_job_runs_once_for_each_day_that_it_has_missed(cluster):
    days = []
    await after_outage(cluster, totals(days), "28h1m")
    assert (days, await listed(cluster)) == ([1, 2, 3], 0)


@pytest.mark.parametrize("options", [{"latest_only": False}, {"overlap": "queue_all"}])
async def test_a_job_with_another_reason_gets_every_time(cluster, options):
    days = []
    await after_outage(cluster, totals(days, **options), "61m")
    assert days == [1] * 6


async def test_a_success_settles_the_failures_of_its_own_day(cluster):
    days, broken = [], [True]
    await after_outage(cluster, totals(days, broken=broken), "1s")
    await cluster.advance("4h")
    assert await listed(cluster) == 24
    broken.clear()
    await cluster.advance("10m")
    assert (days, await listed(cluster)) == ([2], 17)


async def test_a_handler_that_reads_its_time_keeps_each_time_of_its_day(cluster):
    days, broken = [], []
    await after_outage(cluster, totals(days, broken=broken, read=night_of), "31m")
    assert (days, await listed(cluster)) == ([1], 2)
    broken.append(True)
    await cluster.advance("10m")
    broken.clear()
    await cluster.advance("10m")
    assert await listed(cluster) == 3
