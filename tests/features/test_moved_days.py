"""Each day of a dated, daily job runs once when an edit moves its hour or its zone."""

from datetime import UTC, datetime

import pytest

from tests.support.team import Team
from tocsin import Calendar, Cron, Every, Job, Need, Param, Permanent, Worker
from tocsin.testing import Cluster

NOON = "2027-01-05T12:00:00Z"
TOKYO, HONOLULU = "Asia/Tokyo", "Pacific/Honolulu"


def daily(hour, zone="UTC"):
    return Cron(f"0 {hour} * * *", zone)


def january(day, hour=0):
    return datetime(2027, 1, day, hour, tzinfo=UTC)


class Shop(Team):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.calls = []  # the job, its day of the month, and the nominal time

    async def dated(self, ctx, day):
        name, number = ctx.job.removeprefix("default/"), int(day[-2:])
        if (name, number) in self.failing:
            raise Permanent("broken")
        self.calls.append((name, number, ctx.nominal_time))

    def job(self, schedule, name="bill", day="today", **fields):
        params = [Param("day", default=day)]
        return Job(name=name, handler="dated", schedules=[schedule], params=params, **fields)

    async def deploy(self, schedule, name="bill", **fields):
        return await self.client.apply_job(self.job(schedule, name, **fields))

    async def days(self, until="2027-01-08T00:00:00Z", name="bill"):
        await self.cluster.advance(until)
        return [number for job, number, _ in self.calls if job == name]

    def hours(self):
        return [f"{time:%d %H}" for *_, time in self.calls]


@pytest.fixture
async def shop():
    async with Cluster.embedded(now="2027-01-04T00:00:01Z") as cluster:
        shop, worker = Shop(cluster), Worker()
        worker.add_handler("dated", shop.dated)
        await cluster.serve(worker)
        yield shop


@pytest.mark.parametrize(
    ("schedules", "hours"),
    [
        ([daily(9), daily(17)], ["04 09", "05 09", "06 17", "07 17"]),
        ([daily(23), daily(5)], ["04 23", "05 23", "06 05", "07 05"]),
        ([daily(23), daily(5), daily(7)], ["04 23", "05 23", "06 07", "07 07"]),
        ([daily(23), daily(5), daily(17)], ["04 23", "05 17", "06 17", "07 17"]),
        ([daily(9), daily(10), daily(17), daily(9)], ["04 09", "05 09", "06 09", "07 09"]),
        # The same instants, on another day. The 5th cannot wait, because the 6th takes its time.
        ([daily(23), daily(8, TOKYO)], ["04 23", "05 12", "05 23", "06 23", "07 23"]),
        ([daily(9), daily(23, HONOLULU)], ["04 09", "05 09", "07 09"]),
        ([daily(9), Every("1d", start_time=january(1, 17))], ["04 09", "05 09", "06 17", "07 17"]),
    ],
)
async def test_each_day_runs_once(shop, schedules, hours):
    await shop.deploy(schedules[0])
    await shop.cluster.advance(NOON)
    for schedule in schedules[1:]:
        await shop.deploy(schedule)
    assert not (await shop.deploy(schedules[-1])).changed
    assert await shop.days() == list(range(4, 4 + len(hours)))
    assert shop.hours() == hours


async def test_a_day_that_never_ran_takes_the_new_time(shop):
    await shop.cluster.advance(NOON)
    await shop.deploy(daily(9))
    await shop.deploy(daily(17))
    assert await shop.days() == [5, 6, 7]


@pytest.mark.parametrize(
    ("new", "fields"), [(daily("13,17"), {}), (daily(17), {"day": "2027-01-01"})]
)
async def test_other_jobs_follow_the_new_schedule_at_once(shop, new, fields):
    await shop.deploy(daily(9), **fields)
    await shop.cluster.advance(NOON)
    await shop.deploy(new, **fields)
    await shop.cluster.advance("6h")
    assert shop.hours()[-1] == "05 17"


async def test_a_batch_and_every_preview_agree(shop):
    await shop.deploy(daily(23))
    await shop.cluster.advance(NOON)
    times = [january(5, 23), january(6, 5)]
    tried = await shop.client.preview(daily(5), job="bill", count=2)
    assert [(fire.time, fire.dst_note) for fire in tried.fires] == [(each, "") for each in times]
    outlook = (await shop.client.apply_job(shop.job(daily(5)), validate_only=True)).outlook
    assert outlook.next_run_time == times[0]
    assert [each.kind for each in outlook.caveats] == ["moved_day"]
    await shop.client.apply_jobs([shop.job(daily(5))])
    shop.tocsin("job update bill --priority 7")
    assert [fire.time for fire in (await shop.client.preview("bill", count=2)).fires] == times
    shop.tocsin("job diff -f -", shop.tocsin("job export").stdout)
    assert await shop.days() == [4, 5, 6, 7]


async def test_a_repair_keeps_the_day_and_a_backfill_takes_the_new_zone(shop):
    shop.failing.add(("bill", 4))
    await shop.deploy(daily(23))
    await shop.cluster.advance("2027-01-06T12:00:00Z")
    await shop.deploy(daily(5, TOKYO))
    shop.failing.clear()
    shop.tocsin("job repair bill --yes --no-wait")
    assert sorted(await shop.days()) == [4, 5, 6, 7, 8]
    shop.calls.clear()
    await shop.client.backfill("bill", january(1), january(2), again=True)
    assert await shop.days("1m") == [2]  # 05:00 on the 2nd in Tokyo


@pytest.mark.parametrize("is_reversed", [False, True])
async def test_a_backfill_finds_every_day_after_a_move_that_keeps_the_times(shop, is_reversed):
    old, new = (daily(8, TOKYO), daily(23)) if is_reversed else (daily(23), daily(8, TOKYO))
    await shop.deploy(old)
    await shop.cluster.advance("2027-01-07T12:00:00Z")
    await shop.deploy(new)
    days = await shop.days()
    shop.calls.clear()
    await shop.client.backfill("bill", january(4, 12), shop.cluster.now, again=True)
    assert await shop.days("1m") == days


async def test_a_time_of_a_pause_is_repaired_and_not_repeated(shop):
    await shop.deploy(daily(9))
    await shop.cluster.advance("2027-01-05T08:00:00Z")
    await shop.client.pause_job("bill")
    await shop.cluster.advance(NOON)
    await shop.deploy(daily(17))
    await shop.client.resume_job("bill")
    shop.tocsin("job repair bill --yes --no-wait")
    assert await shop.days() == [4, 5, 6, 7]


@pytest.mark.parametrize(("old", "new", "excluded"), [(9, 17, 9), (23, 5, 23)])
async def test_a_day_runs_although_a_calendar_excludes_its_old_time(shop, old, new, excluded):
    await shop.client.create_calendar(Calendar(name="off", crons=[f"* {excluded} 5 1 *"]))
    await shop.deploy(daily(old), exclusions=["off"] if old < new else [])
    await shop.cluster.advance(NOON)
    await shop.deploy(daily(new), exclusions=["off"])
    assert await shop.days() == [4, 5, 6, 7]


async def test_a_job_that_needs_the_day_waits_for_its_kept_time(shop):
    await shop.deploy(daily(22))
    await shop.deploy(daily(23), "publish", needs=[Need("bill")])
    await shop.cluster.advance(NOON)
    await shop.deploy(daily(5))
    await shop.deploy(daily(17), "publish", needs=[Need("bill")])
    await shop.days()
    order = [(name, day) for day in (4, 5, 6, 7) for name in ("bill", "publish")]
    assert [call[:2] for call in shop.calls] == order


async def test_a_change_to_yesterday_is_reported(shop):
    await shop.deploy(daily(23))
    applied = await shop.deploy(daily(1), day="yesterday")
    assert "one day may repeat or be skipped" in applied.job.warnings[0]
