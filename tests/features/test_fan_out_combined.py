"""`parts` and `each_host` together with holds, needs and limits, through the client."""

import asyncio
import logging
from datetime import timedelta

import pytest

from tests.features.test_fan_out import START, listed, serve, stop
from tocsin import Job
from tocsin.errors import AttemptFailed
from tocsin.schedule import Cron
from tocsin.testing import Cluster
from tocsin.types import RetryPolicy
from tocsin_node.core.model import Run
from tocsin_node.core.rules.fan_out import hosts, parents
from tocsin_node.core.rules.resources import capacity


async def idle(ctx):
    pass


async def states(c, job="j"):
    return [run.state for run in await c.runs(job)]


@pytest.mark.parametrize(
    ("max_parallel", "step", "held", "children", "end"),
    [
        (0, 500, 0, ["SUCCEEDED"] * 3, "SUCCEEDED"),
        (1, 500, 1, ["SUCCEEDED", "CANCELLED", "CANCELLED"], "CANCELLED"),
        (0, 1, 1, ["SUCCEEDED"], "CANCELLED"),
    ],
)
async def test_resume_with_skip_lets_running_parts_finish(max_parallel, step, held, children, end):
    async def handler(ctx):
        await c.sleep(60)

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler)
        once = c.now + timedelta(seconds=1)
        await c.client.apply_job("j", handler="h", parts=3, max_parallel=max_parallel, at=once)
        with pytest.MonkeyPatch.context() as patch:
            if step == 1:  # there is room for one child at a time
                patch.setattr(capacity, "room", lambda *_: 0)
            await c.advance(5)
            await c.client.pause_job("j", hold=True)
            held_count = (await c.client.get_job("j")).held_run_count
            await c.client.resume_job("j", skip=True)
        await c.advance("5m")
        assert [run.state for run in await listed(c, "child=true")] == children
        assert (held_count, await states(c)) == (held, [end])


@pytest.mark.parametrize("fields", [{"parts": 2, "max_parallel": 1}, {"each_host": True}])
async def test_triggers_pass_held_children_and_nothing_overlaps_after_the_resume(fields):
    running, most, is_broken = set(), [], True

    async def handler(ctx):
        running.add(name := ctx.run.partition("@")[0])
        most.append(len(running))
        await c.sleep(10)
        running.remove(name)
        if is_broken:
            raise AttemptFailed("broken")

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "a")
        retry = RetryPolicy(initial_backoff=timedelta(seconds=30), max_attempts=10)
        await c.client.apply_job(Job(name="j", handler="h", retry_policy=retry, **fields))
        names = [(await c.client.trigger("j")).name]
        for _ in range(2):
            await c.advance(5)
            await c.client.resume_job("j")
            await c.client.pause_job("j", hold=True)
            names.append((await c.client.trigger("j", ignore_pause=True)).name)
            await c.advance(10)
            assert (await listed(c, f"parent={names[-1]}"))[0].attempt_count == 1
        is_broken = False
        await c.client.resume_job("j")
        await c.advance("10m")
        assert (await states(c), max(most)) == (["SUCCEEDED"] * 3, 1)


async def test_a_held_child_does_not_replace_a_trigger_on_its_host():
    async def handler(ctx):
        await c.sleep(20)

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "a")
        job = Job(
            name="j",
            handler="h",
            each_host=True,
            overlap_policy="CANCEL_RUNNING",
            schedules=[Cron("1 0 * * *")],
        )
        await c.client.apply_job(job)
        await c.client.pause_queue("default")
        await c.advance("1m")
        await c.client.pause_job("j", hold=True)
        await c.client.resume_queue("default")
        check = await c.client.trigger("j", ignore_pause=True)
        await c.advance(5)
        await c.client.trigger("j", ignore_pause=True)  # wakes the leader's check of the hosts
        await c.advance("1m")
        assert (await c.client.get_run(check.name)).state == "SUCCEEDED"


async def test_a_time_that_a_slow_host_covers_later_meets_a_need():
    async def handler(ctx):
        if (ctx.host, ctx.nominal_time.minute) == ("slow", 1):
            await c.sleep(200)

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "slow")
        await serve(c, handler, "quick")
        schedules = [Cron("1-5 0 * * *")]
        await c.client.apply_job(Job(name="j", handler="h", each_host=True, schedules=schedules))
        report = Job(name="report", handler="h", schedules=[Cron("6 0 * * *")], needs=["j"])
        await c.client.apply_job(report)
        await c.advance("7m")
        assert await states(c, "report") == ["SUCCEEDED"]
        assert await states(c) == ["SUCCEEDED"] * 5


@pytest.mark.parametrize("why", ["delayed", "held", "at its limit"])
async def test_waiting_parents_do_not_make_the_next_trigger_cost_more(why):
    looks = []

    def is_parent(run):
        looks.append(run.name)
        return original(run)

    async with Cluster.embedded(now=START) as c:
        fields = {"overlap_policy": "ALLOW", "max_concurrent_runs": 1}
        await c.client.apply_job(Job(name="j", handler="h", parts=2, **fields))
        delay = "1d" if why == "delayed" else None
        for _ in range(40):
            await c.client.trigger("j", delay=delay)
        if why == "held":
            await c.client.pause_job("j", hold=True)
        await c.advance(1)
        with pytest.MonkeyPatch.context() as patch:
            original, cannot_start = Run.is_parent.fget, parents.cannot_start
            patch.setattr(Run, "is_parent", property(is_parent))
            patch.setattr(
                parents, "cannot_start", lambda *a: looks.append(a[1].name) or cannot_start(*a)
            )
            await c.client.trigger("j", delay="1d")
            await c.advance(0.1)
        assert len(set(looks)) <= 3
        await serve(c, idle)
        await c.client.resume_job("j")
        await c.advance("25h")
        assert await listed(c, "state=PENDING") == []


async def test_a_parent_that_waits_for_room_says_so_and_starts_when_there_is_some():
    async with Cluster.embedded(now=START) as c:
        await c.client.apply_job(Job(name="j", handler="h", parts=2, overlap_policy="ALLOW"))
        await c.client.apply_job(Job(name="other", handler="h"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(capacity, "must_coalesce", lambda *_: True)
            await c.client.trigger("j")
            await c.advance(1)
            second = await c.client.trigger("j")
            await c.advance(1)
            assert "too many pending runs" in (await c.client.get_run(second.name)).state_reason
        await c.client.trigger("other")
        await c.advance(1)
        assert await states(c) == ["LEASED", "LEASED"]


async def test_a_worker_that_the_roster_refuses_takes_other_runs_and_joins_later(caplog):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hosts, "ROSTER_MAX", 1)
        async with Cluster.embedded(now=START) as c:
            await serve(c, idle, "old")
            await stop(c, "old")
            await serve(c, idle, "new")
            await c.client.apply_job(Job(name="j", handler="h"))
            await c.client.trigger("j")
            await c.advance("1m")
            assert await states(c) == ["SUCCEEDED"]
            (warning,) = (
                each.getMessage()
                for each in caplog.records
                if each.name.startswith("tocsin.worker") and each.levelno == logging.WARNING
            )
            assert "the roster is at its limit" in warning
            await c.client.remove_host("old")
            async with asyncio.timeout(30):
                while [each.name for each in await c.client.list_hosts()] != ["new"]:
                    await c.advance(1)
