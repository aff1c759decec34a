"""A job's day is the same in its parameters, and in the dates that select its times."""

from datetime import UTC, date, datetime, timedelta

import pytest

from tests.support.old_schemas import held_at
from tests.support.team import Team
from tocsin import Job, Permanent, Worker
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster

TOKYO = "Asia/Tokyo"
BEFORE_EIGHT_IN_TOKYO = "2027-01-24T22:30:00Z"


def application(days, zone):
    worker = Worker(app="shop", tz=zone)

    async def note(ctx, day: date):
        days[ctx.job.removeprefix("default/")] = day.day

    async def fetch(): ...

    dated = {"params": {"day": "today"}}
    worker.job(name="by-cron", cron="0 23 * * *", tz="UTC", **dated)(note)
    worker.job(name="by-interval", every="30m", **dated)(note)
    worker.job(name="on-demand", **dated)(note)
    worker.job(name="named", params={"day": "today in UTC"})(note)
    worker.job(name="follower", after=[worker.job(fetch)], **dated)(note)
    worker.job(name="follower-of-utc", after=["by-cron"], **dated)(note)
    return worker


async def days_at_eight(cluster):
    days = {}
    worker = application(days, TOKYO)
    await worker.sync_async(cluster.client)
    await cluster.serve(worker)
    await cluster.advance("30m")
    for name in "on-demand", "named", "fetch":
        await cluster.client.trigger(name)
    await cluster.advance("1m")
    return days


async def test_a_job_without_a_zone_of_its_own_has_the_applications():
    async with Cluster.embedded(now=BEFORE_EIGHT_IN_TOKYO) as cluster:
        days = await days_at_eight(cluster)
    in_tokyo = dict.fromkeys(["by-interval", "on-demand", "follower"], 25)
    assert days == in_tokyo | dict.fromkeys(["by-cron", "named", "follower-of-utc"], 24)


async def test_a_cluster_that_is_held_at_the_previous_schema_counts_in_utc():
    with held_at(13):
        async with Cluster.embedded(now=BEFORE_EIGHT_IN_TOKYO) as cluster:
            assert set((await days_at_eight(cluster)).values()) == {24}


async def test_a_timer_from_before_the_zone_keeps_its_day():
    days = {}
    async with Cluster.embedded(now=BEFORE_EIGHT_IN_TOKYO) as cluster:
        await application(days, None).sync_async(cluster.client)
        await cluster.client.trigger("on-demand", delay="10m")
        worker = application(days, TOKYO)
        await worker.sync_async(cluster.client)
        await cluster.client.apply_job(
            "on-demand", handler="shop.note", params={"day": "today"}, priority=7, day_zone=TOKYO
        )
        await cluster.serve(worker)
        await cluster.advance("11m")
    assert days == {"on-demand": 24}


@pytest.mark.parametrize(("zone", "hour"), [("America/Los_Angeles", 3), (TOKYO, 20)])
async def test_a_zone_moves_no_time_of_a_job_that_takes_no_day(zone, hour):
    times, first = [], datetime(2027, 1, 10, hour, tzinfo=UTC)

    async def dump(ctx):
        times.append(ctx.nominal_time)

    async with Cluster.embedded(now=first - timedelta(minutes=1)) as cluster:
        for tz in None, zone:
            worker = Worker(app="shop", tz=tz)
            worker.job(every="24h", start=first, name="dump")(dump)
            await worker.sync_async(cluster.client)
            await cluster.serve(worker)
            await cluster.advance("25h")
    assert times == [first + timedelta(days=count) for count in range(3)]


@pytest.mark.parametrize(("zone", "hour"), [("America/Los_Angeles", 3), (TOKYO, 20)])
async def test_a_follower_gets_each_day_once_when_its_upstream_gets_a_zone(zone, hour):
    days, first = [], datetime(2027, 1, 10, hour, tzinfo=UTC)

    async def dump(): ...

    async def report(day: date):
        days.append(day.day)

    async with Cluster.embedded(now=first - timedelta(minutes=1)) as cluster:
        for tz in None, zone:
            worker = Worker(app="shop", tz=tz)
            worker.job(every="24h", start=first, name="dump", latest_only=False)(dump)
            worker.job(after=["dump"], name="report", params={"day": "today"})(report)
            await worker.sync_async(cluster.client)
            await cluster.serve(worker)
            await cluster.advance("37h")
    assert days == ([10, 11, 12, 13, 14] if zone == TOKYO else [10, 11, 12])


async def test_an_unknown_zone_is_refused():
    async with Cluster.embedded() as cluster:
        with pytest.raises(InvalidArgument, match="day_zone"):
            await cluster.client.apply_job(Job(name="a", handler="h", day_zone="Mars/Olympus"))


@pytest.fixture
async def billing():
    """Three jobs that have failed for 4, 5 and 6 July, each in its own zone."""
    async with Cluster.embedded(now="2027-07-03T12:00:00Z") as cluster:
        team, worker = Team(cluster), Worker(app="shop")
        team.failing = {"berlin", "honolulu", "report"}

        async def bill(ctx, day: date):
            name = ctx.job.removeprefix("default/")
            if name in team.failing:
                raise Permanent("broken")
            team.started.append((name, day.day))

        dated = {"params": {"day": "today"}}
        worker.job(name="berlin", cron="0 1 * * *", tz="Europe/Berlin", **dated)(bill)
        worker.job(name="honolulu", cron="0 23 * * *", tz="Pacific/Honolulu", **dated)(bill)
        worker.job(name="report", after=["berlin:failure"], **dated)(bill)
        await worker.sync_async(cluster.client)
        await cluster.serve(worker)
        await cluster.advance("2027-07-07T10:00:00Z")
        team.failing.clear()
        yield team


FIFTH = "--from 2027-07-05 --through 2027-07-05"


@pytest.mark.parametrize("name", ["berlin", "report"])
async def test_a_date_dismisses_the_jobs_own_day(billing, name):
    result = billing.tocsin(f"job dismiss {name} {FIFTH} --yes")
    assert "from 2027-07-05 00:00:00 through 2027-07-05 23:59:59 in Europe/Berlin" in result.stderr
    await billing.client.repair_undone(f"default/{name}")
    await billing.cluster.advance("1m")
    assert sorted(billing.started) == [(name, 4), (name, 6), (name, 7)]


async def test_a_date_repairs_each_jobs_own_day_in_a_namespace(billing):
    billing.tocsin(f"job repair default/ {FIFTH} --yes --no-wait")
    await billing.cluster.advance("1m")
    assert sorted(billing.started) == [("berlin", 5), ("honolulu", 5), ("report", 5)]


@pytest.mark.parametrize(
    ("period", "day"),
    [
        (FIFTH, 5),
        ("--from '2027-07-05 UTC' --through '2027-07-05 UTC'", 6),
        ("--from '2027-07-05 00:00' --to '2027-07-05 23:59'", 6),
    ],
)
async def test_a_time_or_a_zone_keeps_its_meaning(billing, period, day):
    billing.tocsin(f"job backfill berlin {period} --again")
    await billing.cluster.advance("1m")
    assert billing.started == [("berlin", day)]


@pytest.mark.parametrize(
    ("name", "options", "first"),
    [
        ("berlin", "", "2027-07-09T23:00:00Z"),
        ("honolulu", "", "2027-07-11T09:00:00Z"),
        ("berlin", "--tz UTC", "2027-07-10T23:00:00Z"),
    ],
)
async def test_a_preview_begins_with_the_jobs_own_day(billing, name, options, first):
    result = billing.tocsin(f"job preview {name} --after 2027-07-10 {options} -n 1 -o name")
    assert result.stdout.split() == [first]


async def test_an_audit_and_the_grid_use_each_jobs_days(billing):
    audit = billing.tocsin(f"job audit default/ {FIFTH}").stdout
    assert "2027-07-04 22:00:00Z" in audit
    assert "2027-07-05 10:00:00Z" in audit
    grid = billing.tocsin(f"job grid berlin {FIFTH} -o json").stdout
    assert "2027-07-04T22:00:00Z" in grid


async def test_the_word_for_a_day_can_have_any_case():
    worker, got = Worker(app="shop"), []
    text = {"type": "string", "default": "Today"}

    @worker.job(params={"first": "YESTERDAY", "last": "Today In Asia/Tokyo", "title": text})
    async def export(first, last, title):
        got.append((first, last, title))

    async with Cluster.embedded(nodes=1, now=BEFORE_EIGHT_IN_TOKYO) as cluster:
        await worker.sync_async(cluster.client)
        await cluster.serve(worker)
        await cluster.client.trigger("export")
        await cluster.advance("1s")
    assert got == [("2027-01-23", "2027-01-25", "Today")]
