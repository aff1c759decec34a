"""A retry keeps its overlap policy, so newer runs that overlap each other can keep it waiting."""

from datetime import timedelta

import pytest

from tests.support.nights import nights  # noqa: F401
from tocsin import After, Context, Job, Notify, Permanent, Snooze, Worker

# ruff: noqa: F811

pytestmark = pytest.mark.slow
JOB = "pay/sync"


class Team:
    """Its job is due every ten minutes, and each scheduled run takes fifteen."""

    def __init__(self, nights, parts):
        self.nights, self.client, self.parts = nights, nights.client, parts
        self.triggered, self.followed, self.incidents = [], [], []
        self.is_broken, self.takes = False, timedelta(minutes=15)

    async def start(self):
        worker = Worker(host="web1")
        worker.add_handler("sync", self._sync)
        worker.add_handler("tidy", self._tidy)
        worker.add_handler("page", self._page, raw=True)
        await self.nights.cluster.serve(worker)
        await self.client.apply_job(
            Job(name="pay/page", handler="page", notify=Notify(["BLOCKED"]))
        )
        await self.define("queue_all")

    async def define(self, overlap, **keys):
        keys |= {"parts": self.parts} if self.parts else {}
        await self.nights.job(JOB, "*/10 * * * *", handler="sync", overlap=overlap, **keys)

    async def add_follower(self):
        await self.client.apply_job(Job(name="pay/tidy", handler="tidy", after=[After(JOB, "ANY")]))

    async def _sync(self, ctx: Context, region: str = ""):
        if self.is_broken:
            raise Permanent("not yet")
        if ctx.nominal_time is None:
            self.triggered.append(ctx.part)
        elif self.nights.cluster.now < ctx.nominal_time + self.takes:
            raise Snooze(300)

    async def _tidy(self, ctx: Context):
        self.followed.append(ctx.upstream_run)

    async def _page(self, ctx: Context, payload):
        self.incidents.append(ctx.event.incident)

    def follow(self, fix):
        for command in fix.rpartition("run: ")[2].split(" && "):
            self.nights.tocsin(command.removeprefix("tocsin "))


@pytest.fixture(params=[0, 2], ids=["whole", "parts"])
async def team(nights, request):
    team = Team(nights, request.param)
    await team.start()
    return team


async def assert_advice_gets_it_done(team, run, within="1m"):
    await team.nights.to("01T02:30")
    assert team.triggered == []
    [incident] = team.incidents
    assert f"run {run.name} keeps an earlier definition" in incident.message
    assert incident.blocked_by == "", "no other run is at fault"
    assert incident.fix in (await team.client.get_run(run.name)).state_reason
    [row] = [each for each in await team.client.list_undone(JOB) if each.run == run.name]
    assert incident.fix in row.fix
    team.follow(incident.fix)
    await team.nights.cluster.advance(within)
    assert len(team.triggered) == (team.parts or 1)
    assert await team.nights.listed() == []


async def test_a_timer_takes_the_new_policy_and_is_not_overtaken(team):
    await team.client.trigger(JOB, delay="25m")
    await team.define("allow")
    await team.nights.to("01T02:30")
    assert (len(team.triggered), team.incidents) == (team.parts or 1, [])


async def retry_after_the_edit(team):
    team.is_broken = True
    run = await team.client.trigger(JOB)
    await team.nights.to("01T00:35")
    team.is_broken = False
    await team.define("allow")
    await team.nights.to("01T00:55")
    await team.client.retry_runs([run.name])
    return run


async def test_the_alert_for_an_overtaken_retry_says_how_to_start_it(team):
    await assert_advice_gets_it_done(team, await retry_after_the_edit(team))


async def test_the_advice_starts_no_job_that_follows_a_cancellation(team):
    await team.add_follower()
    run = await retry_after_the_edit(team)
    await assert_advice_gets_it_done(team, run)
    assert team.followed.count(run.name) == 2, "its failure, and its success"


async def test_the_update_of_a_snoozed_run_starts_no_follower_either(nights):
    team = Team(nights, parts=0)
    await team.start()
    await team.add_follower()
    await nights.to("01T00:42")
    nights.tocsin(f"job update {JOB} --max-attempts 5")
    await nights.to("01T00:56")
    assert team.followed == [f"{JOB}/20270101T004000Z"]


async def test_no_command_is_advised_for_a_time_that_the_job_now_excludes(team, tmp_path):
    team.is_broken = True
    await team.nights.to("01T00:45")
    team.is_broken = False
    calendar = tmp_path / "closed.yaml"
    calendar.write_text('{name: pay/closed, cron: ["40 0 * * *"]}')
    team.nights.tocsin(f"calendar apply -f {calendar}")
    await team.define("allow", exclude=["closed"])
    await team.nights.to("01T00:55")
    await team.client.retry_runs([f"{JOB}/20270101T004000Z"])
    await team.nights.to("01T02:30")
    [incident] = team.incidents
    assert "calendars exclude its time" in incident.fix
    assert "tocsin " not in incident.fix


async def test_no_command_is_advised_for_a_run_that_cannot_take_the_definition(team):
    await team.define("queue_all", params={"region": {"default": "eu"}})
    await team.client.trigger(JOB, delay="25m", params={"region": "us"})
    await team.define("allow")
    await team.nights.to("01T02:30")
    [incident] = team.incidents
    assert "cannot take the job's current definition" in incident.message
    assert "tocsin " not in incident.fix
    await team.define("allow", params={"region": {"default": "eu"}})
    await team.nights.to("01T03:00")
    assert len(team.triggered) == (team.parts or 1)


async def test_a_newer_run_that_hangs_is_still_blamed(team):
    team.takes = timedelta(days=1)
    await retry_after_the_edit(team)
    await team.nights.to("01T06:00")
    assert team.incidents[-1].blocked_by.startswith(f"{JOB}/20270101T004000Z")
