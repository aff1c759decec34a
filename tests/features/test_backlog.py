"""A job that needs every time never merges any, however many wait. Judged by handler calls."""

from datetime import UTC, datetime, timedelta

import pytest

from tocsin import Context, Snooze, Worker
from tocsin.testing import Cluster
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.policies import overlap

START = datetime(2027, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
WAITING_MAX = 3


class Site:
    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.calls, self.events = [], []
        self.takes_s = 0
        self._snoozed = set()

    def work(self, ctx: Context):
        if ctx.event:
            self.events.append(ctx.event)
            return
        if self.takes_s and ctx.run not in self._snoozed:
            self._snoozed.add(ctx.run)
            raise Snooze(self.takes_s)
        self.calls.append(ctx)

    async def job(self, name="a", **keys):
        keys = {"cron": "0 * * * *", "latest_only": False, "catchup_limit": 2} | keys
        given = {key: value for key, value in keys.items() if value is not None}
        return await self.client.apply_job(name, handler="work", **given)

    async def serve(self):
        worker = Worker()
        worker.add_handler("work", self.work)
        await self.cluster.serve(worker)
        await self.cluster.advance(60)

    def hours(self, job="a"):
        """The hours since the start for which the handler was called. Each has one call."""
        own = [ctx for ctx in self.calls if ctx.job == f"default/{job}"]
        assert all(ctx.covers_count == 1 for ctx in own)
        return [(ctx.nominal_time - START) / HOUR for ctx in own]


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(overlap, "QUEUE_ALL_MAX", WAITING_MAX)
    async with Cluster.embedded(nodes=3, now=START + HOUR / 2) as cluster:
        yield Site(cluster)


@pytest.mark.parametrize("hour_count", [WAITING_MAX, WAITING_MAX + 1, 12])
async def test_every_time_runs_in_order_after_hours_without_workers(site, hour_count):
    await site.job()
    await site.cluster.advance(hour_count * HOUR)
    job = await site.client.get_job("a")
    assert job.active_run_count == WAITING_MAX
    assert ("get their runs as earlier ones start" in job.waits_for) == (hour_count > WAITING_MAX)
    await site.serve()
    await site.cluster.advance(HOUR)
    assert site.hours() == list(range(1, hour_count + 2))
    assert await site.client.list_undone() == []
    assert not any(audit.faults for audit in await site.client.audit_jobs())


@pytest.mark.parametrize("keys", [{"latest_only": None}, {"latest_only": True}])
async def test_any_other_job_still_runs_once(site, keys):
    await site.job(**keys)
    await site.cluster.advance(12 * HOUR)
    await site.serve()
    assert [ctx.covers_count for ctx in site.calls] == [12]


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1_500, pytest.param(86_400, marks=pytest.mark.repeats)])
async def test_a_job_for_every_second_catches_up_and_delays_no_other_team(seconds):
    async with Cluster.embedded(now=START, patience=600) as cluster:
        times, other_delays = [], []

        async def meter(ctx: Context):
            times.append(ctx.nominal_time)
            await cluster.sleep(0.1)

        async def other(ctx: Context):
            other_delays.append(cluster.now - ctx.nominal_time)

        client, worker = cluster.client, Worker(slots=2)
        await client.apply_job("a/meter", handler="meter", every="1s", latest_only=False)
        await cluster.advance(seconds)
        assert len(await cluster.runs("a/meter")) == 100

        await client.apply_job("b/other", handler="other", every="10s")
        worker.add_handler("meter", meter)
        worker.add_handler("other", other)
        await cluster.serve(worker)
        await cluster.advance(seconds // 8)
        assert times == [START + timedelta(seconds=n + 1) for n in range(len(times))]
        assert cluster.now - times[-1] <= timedelta(seconds=1)
        assert len(other_delays) == seconds // 80
        assert max(other_delays) < timedelta(seconds=1)


async def change_leader(site):
    await site.cluster.kill_leader()


async def edit(site):
    assert not (await site.job(description="edited")).job.warnings


async def pause(site):
    await site.client.pause_job("a", hold=False)
    await site.job(priority=9)
    await site.client.resume_job("a")


@pytest.mark.parametrize("step", [change_leader, edit, pause])
async def test_a_backlog_keeps_its_times(site, step):
    await site.job()
    await site.cluster.advance(10 * HOUR)
    await step(site)
    await site.cluster.advance(2 * HOUR)
    await site.serve()
    assert site.hours() == list(range(1, 13))


async def test_a_new_schedule_lists_the_times_of_a_backlog(site):
    await site.job()
    await site.cluster.advance(10 * HOUR)
    (warning,) = (await site.job(cron="45 12 * * *")).job.warnings
    assert warning.endswith("tocsin job repair default/a")
    await site.serve()
    await site.client.repair_undone("default/a")
    await site.cluster.advance(3 * HOUR)
    assert site.hours() == [*range(1, 11), 12.75]
    assert await site.client.list_undone() == []
    assert not any(audit.faults for audit in await site.client.audit_jobs())


async def test_a_job_that_falls_behind_is_reported_and_its_advice_ends_that(site):
    site.takes_s = 900
    await site.client.apply_job("pager", handler="work", notify_on="problems")
    await site.job(cron="*/10 * * * *")
    await site.serve()
    await site.cluster.advance(3 * HOUR)
    (event,) = site.events
    assert (event.kind, "falls further behind" in event.incident.message) == ("BLOCKED", True)
    (problem,) = (await site.client.get_job("a")).problems
    assert "latest_only: true" in str(problem.advice)
    await site.client.update_job("a", latest_only=True)
    await site.cluster.advance(2 * HOUR)
    assert not (await site.client.get_job("a")).problems
    assert [each.kind for each in site.events] == ["BLOCKED", "UNBLOCKED"]


async def test_a_job_that_catches_up_is_not_falling_behind(site):
    site.takes_s = 1_200
    await site.job()
    await site.serve()
    await site.cluster.advance(3 * HOUR)
    await site.client.pause_queue("default")
    await site.cluster.advance(6 * HOUR)
    await site.client.resume_queue("default")
    for _ in range(8):
        await site.cluster.advance(HOUR / 3)
        assert not (await site.client.get_job("a")).problems


@pytest.mark.parametrize(
    ("upstream", "follower", "call_count"),
    [({}, {}, 6), ({"cron": None}, {"latest_only": None}, 6), ({}, {"latest_only": None}, 2)],
    ids=["needs every time", "follows triggers", "latest only"],
)
async def test_a_held_follower_merges_only_what_one_run_can_do(
    site, monkeypatch, upstream, follower, call_count
):
    monkeypatch.setattr(holds, "HELD_MAX", 2)
    await site.job(**upstream)
    await site.job("b", cron=None, after="a", **follower)
    await site.client.pause_job("b", hold=True)
    await site.serve()
    if upstream:
        await site.client.trigger_many(["a"] * 6)
    await site.cluster.advance(6 * HOUR)
    await site.client.resume_job("b")
    await site.cluster.advance(60)
    assert sum(ctx.job == "default/b" for ctx in site.calls) == call_count
