"""A run that `after` starts takes the day of its upstream run."""

from datetime import UTC, date, datetime

import pytest

from tests.support.old_schemas import held_at, leading_at
from tocsin import Cron, Job, Param, Permanent, Worker
from tocsin._specs.job_diff import difference_lines

DAY = {"day": "today"}


@pytest.fixture
def held():
    """Stores jobs as 0.9.0 did, until the upgrade is finalized."""
    with held_at(12), leading_at(12):
        yield


class Chain:
    """`bill` runs at 01:00 in Tokyo, which is the day before in UTC."""

    def __init__(self, team):
        self.team, self.client = team, team.client
        self.days, self.failing = [], set()

    async def start(self, own=DAY):
        worker = Worker()
        worker.add_handler("dated", self.work)
        await self.team.cluster.serve(worker)
        schedules = [Cron("0 1 * * *", "Asia/Tokyo")]
        await self.define("bill", own, schedules=schedules, keep_runs=1)

    async def define(self, name, defaults, **fields):
        params = [Param(key, default=value) for key, value in defaults.items()]
        return await self.client.apply_job(Job(name=name, handler="dated", params=params, **fields))

    async def work(self, ctx, day=None):
        if ctx.job in self.failing:
            raise Permanent("broken")
        if ctx.job == "default/report":
            self.days.append(day)

    async def after(self, duration):
        await self.team.cluster.advance(duration)
        days, self.days = self.days, []
        return days


@pytest.mark.parametrize(
    ("own", "default", "day"),
    [
        ("today", "today", "2027-01-02"),
        ("yesterday", "today", "2027-01-01"),
        ("yesterday", "yesterday", "2027-01-01"),
        ("today", "yesterday", "2027-01-01"),
        (None, "today", "2027-01-02"),
        (date(2020, 2, 2), "today", "2020-02-02"),
        ("today", "today in UTC", "2027-01-01"),
    ],
)
async def test_the_day_passes_through_a_job_without_parameters(team, own, default, day):
    chain = Chain(team)
    await chain.start({"day": own} if own else {})
    await chain.define("sum", {}, after=["bill"])
    assert not (await chain.define("report", {"day": default}, after=["sum"])).job.warnings
    assert await chain.after("12h") == [day]


async def test_a_trigger_and_a_backfill_give_their_days(team):
    chain = Chain(team)
    await chain.start()
    await chain.define("report", DAY, after=["bill"])
    await chain.client.trigger("bill", params={"day": "2026-06-15"})
    assert await chain.after("1m") == ["2026-06-15"]
    time = datetime(2026, 12, 20, 16, tzinfo=UTC)
    await chain.client.backfill("bill", time, time, again=True)
    assert await chain.after("1m") == ["2026-12-21"]


@pytest.mark.parametrize(("keep_runs", "given"), [(1, []), (9, ["2026-06-15"])])
async def test_a_repair_keeps_the_days_after_eviction_and_an_edit(team, keep_runs, given):
    chain = Chain(team)
    await chain.start()
    await chain.define("report", DAY, after=["bill"], keep_runs=keep_runs)
    chain.failing.add("default/report")
    for day in given:
        await chain.client.trigger("bill", params={"day": day})
    await chain.after("3d")
    await chain.define("bill", {"day": "yesterday"}, schedules=[Cron("0 1 1 6 *")], keep_runs=1)
    chain.failing.clear()
    team.tocsin("job repair report --yes --no-wait")
    assert sorted(await chain.after("1m")) == [*given, *(f"2027-01-0{n}" for n in "234")]


async def test_a_stored_job_keeps_utc_until_it_is_deployed_again(held, team):
    chain = Chain(team)
    await chain.start()
    await chain.define("report", DAY, after=["bill"], latest_only=False)
    await chain.client.finalize_upgrade()
    team.tocsin("job update report --priority 7")
    assert await chain.after("12h") == ["2027-01-01"]
    assert list((await chain.client.get_job("report")).outdated_defaults) == ["params"]
    assert "today in UTC" in team.tocsin("job export report").stdout
    fields = {"after": ["bill"], "latest_only": False, "priority": 7}
    stored = await chain.client.get_job("report")
    applied = await chain.define("report", DAY, **fields)
    assert applied.changed
    removed, added = (line for line in difference_lines(stored, applied.job) if "params" in line)
    assert ("today in UTC" in removed, "today in UTC" in added) == (True, False)
    (warning,) = applied.job.warnings
    assert "one day may repeat or be skipped" in warning
    assert "today in UTC" in warning
    assert await chain.after("1d") == ["2027-01-03"]
    assert not (await chain.define("report", DAY, **fields)).job.warnings


def test_a_diff_says_what_it_means_to_stop_being_latest_only():
    old, new = (Job(name="a", handler="work", latest_only=each) for each in (None, False))
    assert "a later success settles no failed one" in difference_lines(old, new)[-1]


async def test_naming_utc_or_editing_latest_only_keeps_the_day(held, team):
    chain = Chain(team)
    await chain.start()
    await chain.define("report", DAY, after=["bill"])
    await chain.define("other", DAY, after=["bill"])
    await chain.client.finalize_upgrade()
    assert not (await chain.define("other", {"day": "today in UTC"}, after=["bill"])).job.warnings
    team.tocsin("job update report --latest-only")
    assert await chain.after("12h") == ["2027-01-01"]
