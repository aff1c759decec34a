"""A repair whose namespace moves to another shard before its runs have ended."""

import asyncio
import logging
from datetime import UTC, datetime

import pytest

from tests.support.api import until
from tests.support.old_repairs import old_repair
from tests.support.shards import sharded
from tocsin import Cron, Job, Need, RetryPolicy, Worker
from tocsin.shards import MoveState
from tocsin_node.core.rules.pipelines import repairs

YEARLY = {
    "handler": "step",
    "schedules": [Cron("0 0 1 1 *")],
    "keep_runs": 1,  # so that a repair both retries runs and creates them
    "retry_policy": RetryPolicy(max_attempts=1),
}
YEARS = range(2020, 2023)
TIMES = [datetime(year, 1, 1, tzinfo=UTC) for year in YEARS]
PERIOD = {"from_time": TIMES[0], "to_time": TIMES[-1]}


class Site:
    def __init__(self, cluster, client, states):
        self.cluster, self.client, self.states = cluster, client, states
        self.ran, self.is_broken = [], True

    async def step(self, ctx):
        if self.is_broken:
            raise RuntimeError("broken")
        self.ran.append((ctx.job, ctx.nominal_time.year))

    async def break_pipeline(self, namespace):
        """Leaves every year failed in both jobs, and the first job held."""
        up, down, self.is_broken = f"{namespace}/up", f"{namespace}/down", True
        await self.client.create_job(Job(name=up, **YEARLY))
        await self.client.create_job(Job(name=down, needs=[Need(up, on_failure="fail")], **YEARLY))
        await self.client.backfill(up, **PERIOD, again=True, downstream=True)
        reruns = self.states[0].reruns.values()
        await until(
            lambda: any(
                (part := each.of_job(down)) and part.failed_count == len(YEARS) for each in reruns
            )
        )
        await self.client.pause_job(up, hold=True)
        self.is_broken = False

    async def begin_old_repair(self, *namespaces):
        """Only such a repair has a record that lists several jobs."""
        times = {f"{each}/{job}": TIMES for each in namespaces for job in ("up", "down")}
        await self.cluster.execute(0, old_repair(self.states[0], times))

    async def move(self, namespace, to=1):
        move = await self.client.move_namespaces([namespace], to=to)
        move = await self.client.wait_for_move(move)
        assert move.state is MoveState.DONE, move.detail

    async def check_repaired(self, *namespaces):
        await until(lambda: len(self.ran) >= 2 * len(YEARS) * len(namespaces))
        await until(lambda: not any(state.leases for state in self.states))
        for jobs in ([f"{each}/up", f"{each}/down"] for each in namespaces):
            for year in YEARS:
                assert [job for job, at in self.ran if at == year and job in jobs] == jobs
            again = await self.client.repair_undone(jobs[0].removesuffix("up"), **PERIOD)
            assert (again.run_count, again.complete) == (0, True)


@pytest.fixture
async def site(tmp_path, caplog):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        for namespace in "ab":
            await cluster.place(namespace, 0)
        site = Site(cluster, client, [await cluster.state(0), await cluster.state(1)])
        worker = Worker([cluster.stubs().address], queues=["default"])
        worker.add_handler("step", site.step)
        serving = asyncio.create_task(worker.serve())
        try:
            yield site
        finally:
            worker.drain()
            await serving
    assert not [
        each.message for each in caplog.get_records("call") if each.levelno >= logging.ERROR
    ]


async def test_its_waiting_runs_continue_on_the_target(site):
    await site.break_pipeline("a")
    await site.client.repair_undone("a/", **PERIOD)
    await until(lambda: not site.states[0].wide_active)
    await site.move("a")
    during = await site.client.repair_undone("a/", **PERIOD)
    assert (during.run_count, during.complete) == (0, False)
    await site.client.resume_job("a/up")
    await site.check_repaired("a")


async def test_a_move_does_not_lose_the_times_that_have_no_run_yet(site, monkeypatch):
    monkeypatch.setattr(repairs, "AT_ONCE", 1)
    await site.break_pipeline("a")
    await site.begin_old_repair("a")
    move = await site.client.move_namespaces(["a"], to=1)
    assert site.states[0].wide_active
    await site.client.resume_job("a/up")
    move = await site.client.wait_for_move(move)
    assert move.state is MoveState.DONE, move.detail
    await site.check_repaired("a")


async def test_it_can_be_cancelled_and_made_again_on_the_target(site):
    await site.break_pipeline("a")
    await site.begin_old_repair("a")
    await until(lambda: not site.states[0].wide_active)
    await site.move("a")
    assert (await site.client.cancel_backfill("a/up")).cancelled
    await site.client.resume_job("a/up")
    assert (await site.client.repair_undone("a/", **PERIOD)).run_count == 2 * len(YEARS)
    await site.check_repaired("a")


async def test_the_namespaces_of_one_repair_stay_together_until_its_runs_end(site):
    for namespace in "ab":
        await site.break_pipeline(namespace)
    await site.begin_old_repair("a", "b")
    await until(lambda: not site.states[0].wide_active)
    await site.move("b")
    for namespace in "ab":
        await site.client.resume_job(f"{namespace}/up")
    await site.check_repaired("a", "b")
    assert "a/up" in site.states[1].jobs
    await site.move("b", to=0)
    assert ("a/up" in site.states[0].jobs, "b/up" in site.states[0].jobs) == (False, True)
