"""What counts towards `needs_timeout`, on a whole cluster with a virtual clock."""

from datetime import timedelta

import pytest

from tests.support.pipeline import Pipeline, day
from tocsin import Calendar, CalendarDates, Need
from tocsin.testing import Cluster

DAILY = "0 1 * * *"
EACH = {"misfire_policy": "ALL", "overlap_policy": "QUEUE_ALL"}
HOUR = {"needs_timeout": timedelta(hours=1), **EACH}


@pytest.fixture
async def p():
    async with Cluster.embedded(nodes=3, now="2027-03-01T00:30:00Z") as cluster:
        pipeline = Pipeline(cluster)
        await pipeline.serve()
        yield pipeline


async def states(p, *jobs):
    return {run.state.name for job in jobs for run in await p.cluster.runs(job)}


async def test_a_late_run_waits_from_its_creation(p):
    await p.job("a", DAILY, **EACH)
    await p.job("b", DAILY, "a", **HOUR)
    await p.client.pause_job("a", hold=False)
    await p.client.pause_job("b", hold=False)
    await p.to("03 12:00")
    await p.client.resume_job("b")
    await p.to("03 12:59")
    assert await states(p, "b") == {"PENDING"}
    await p.to("03 13:01")
    assert await states(p, "b") == {"FAILED"}


@pytest.mark.parametrize("is_broken", [False, True])
async def test_a_chain_waits_from_when_its_input_is_due(p, is_broken):
    await p.job("a", "0 20 * * *")
    await p.job("b", DAILY, Need("a", match="day"), **HOUR)
    await p.job("c", DAILY, "b", **HOUR)
    p.broken.update(["a 01 20:00"] * is_broken)
    await p.to("01 12:00")
    await p.cluster.kill_leader()
    await p.to("01 20:59")
    assert await states(p, "b", "c") == {"PENDING" if is_broken else "SUCCEEDED"}
    await p.to("01 21:01")
    assert await states(p, "b", "c") == {"FAILED" if is_broken else "SUCCEEDED"}


async def test_the_input_of_a_paused_job_is_due_as_scheduled(p):
    await p.job("a", "0 20 * * *")
    await p.job("b", DAILY, Need("a", match="day"), **HOUR)
    await p.client.pause_job("a", hold=False)
    await p.to("01 20:59")
    assert await states(p, "b") == {"PENDING"}
    await p.to("01 21:01")
    assert await states(p, "b") == {"FAILED"}


@pytest.mark.parametrize("is_edited", [False, True])
async def test_an_input_that_a_calendar_moves_is_due_later(p, is_edited):
    await p.client.apply_calendar(Calendar(name="off", dates=[CalendarDates("2027-03-01")]))
    moved = {"exclusions": ["off"], "on_excluded": "NEXT"}
    await p.job("a", DAILY, **moved)
    await p.job("b", DAILY, "a", **HOUR)
    await p.to("01 01:30")
    if is_edited:  # An edit creates the run before it is due.
        await p.job("a", DAILY, description="edited", **moved)
    await p.to("02 00:01")
    assert p.ran == ["a 01 01:00", "b 01 01:00"]


@pytest.mark.parametrize("how", ["repair", "backfill"])
async def test_a_slow_rerun_does_not_time_out_its_own_chain(p, how):
    await p.job("a", DAILY, **EACH)
    await p.job("b", DAILY, Need("a", if_skipped="ignore"), **HOUR)
    await p.job("c", DAILY, "b", **HOUR)
    for job in "abc":
        await p.client.pause_job(job, hold=False)
    await p.to("12 02:00")
    for job in "abc":
        await p.client.resume_job(job, skip=True)
    await p.client.pause_queue("default")
    if how == "repair":
        await p.client.repair_undone("default/", from_time=day(1))
    else:
        await p.client.backfill("a", day(1), day(12, 1), downstream=True)
    await p.to("12 06:00")
    await p.cluster.kill_leader()
    await p.to("12 10:00")
    assert await states(p, "a", "b", "c") == {"PENDING"}
    await p.client.resume_queue("default")
    await p.to("12 10:01")
    assert (await states(p, "a", "b", "c"), len(p.of("c"))) == ({"SUCCEEDED"}, 12)


@pytest.mark.parametrize("end", ["fails", "is cancelled"])
async def test_the_rest_of_the_wait_follows_a_backfill_that(p, end):
    await p.job("a", "* * * * *", **EACH)
    await p.job("b", DAILY, Need("a", only="last"), **HOUR)
    await p.job("c", DAILY, "b", **HOUR)
    await p.client.pause_job("a", hold=False)
    await p.to("01 01:40")
    await p.job("a", DAILY, **EACH)
    await p.client.resume_job("a", skip=True)
    await p.client.pause_queue("default")
    await p.client.backfill("a", day(1) + timedelta(minutes=45), day(1, 1))
    await p.to("01 06:00")
    if end == "fails":
        p.broken.add("a 01 01:00")
        await p.client.resume_queue("default")
    else:
        await p.client.cancel_backfill("a")
    await p.to("01 06:10")
    await p.cluster.kill_leader()
    await p.to("01 06:19")
    assert await states(p, "b", "c") == {"PENDING"}
    await p.to("01 06:21")
    assert await states(p, "b", "c") == {"FAILED"}

    await p.client.retry_runs(["default/b/20270301T010000Z"])
    await p.to("01 07:20")
    assert await states(p, "b") == {"PENDING"}
    await p.to("01 07:22")
    assert await states(p, "b") == {"FAILED"}
