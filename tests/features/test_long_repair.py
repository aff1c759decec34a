"""One repair finishes more times than its record can list at once."""

import pytest

from tests.features.test_later import NOW
from tocsin import Worker
from tocsin.testing import Cluster
from tocsin_node.planning import long_repairs
from tocsin_node.service.jobs import _repair_undone

JOB = "default/tick"
LISTED_MAX = 25
# Each time misses its start deadline while there is no worker.
TICK = {"handler": "tick", "every": "1m", "overlap": "queue_all", "start_deadline": "5s"}


@pytest.fixture
async def c(monkeypatch):
    for module in long_repairs, _repair_undone:
        monkeypatch.setattr(module, "RUNS_MAX", LISTED_MAX)
    async with Cluster.embedded(nodes=3, now=NOW, patience=60) as cluster:
        yield cluster


async def skip(c, count, jobs=(JOB,)):
    for job in jobs:
        await c.client.apply_job(job, **TICK)
    await c.advance(60 * count + 30)
    for job in jobs:
        await c.client.pause_job(job, hold=False)


async def serve(c):
    """Returns the job and minute of each call, which takes a second."""
    worker, calls = Worker(), []

    @worker.handler("tick", raw=True)
    async def tick(context, payload):
        calls.append((context.job, round((context.nominal_time - NOW).total_seconds() / 60)))
        await c.sleep(1)

    await c.serve(worker)
    return calls


def minutes(calls, job=JOB):
    return [minute for each, minute in calls if each == job]


@pytest.mark.parametrize("count", [LISTED_MAX, LISTED_MAX + 1, 4 * LISTED_MAX])
async def test_one_repair_runs_every_time_oldest_first(c, count):
    await skip(c, count)
    calls = await serve(c)
    await c.client.repair_undone(JOB)
    await c.advance(10)
    await c.kill_leader()
    await c.advance("10m")
    assert minutes(calls) == list(range(1, count + 1))
    assert await c.client.list_undone(JOB) == []


async def test_each_job_of_a_namespace_continues_and_a_second_repair_adds_nothing(c):
    jobs = JOB, "default/tock"
    await skip(c, 60, jobs)
    calls = await serve(c)
    await c.client.repair_undone("default/")
    await c.advance(5)
    again = await c.client.repair_undone("default/")
    assert (again.run_count, again.in_progress) == (0, True)
    await c.advance("10m")
    assert [minutes(calls, job) for job in jobs] == [list(range(1, 61))] * 2


async def test_a_cancelled_repair_does_not_continue(c):
    await skip(c, 60)
    calls = await serve(c)
    await c.client.repair_undone(JOB)
    await c.advance(5)
    await c.client.cancel_backfill(JOB)
    await c.advance("10m")
    assert len(calls) < 10
    await c.client.repair_undone(JOB)
    await c.advance("10m")
    assert sorted(minutes(calls)) == list(range(1, 61))


@pytest.mark.slow
async def test_a_row_with_too_many_times_to_count_is_finished(monkeypatch):
    for module in long_repairs, _repair_undone:
        monkeypatch.setattr(module, "RUNS_MAX", 400)
    async with Cluster.embedded(now=NOW, patience=60) as c:
        await c.client.apply_job(JOB, handler="tick", every="1m", misfire="all", catchup_limit=1)
        await c.client.pause_job(JOB, hold=False)
        await c.advance(60 * 1_050 + 30)
        await c.client.resume_job(JOB)
        await c.client.pause_job(JOB, hold=False)
        worker, times = Worker(), []

        @worker.handler("tick", raw=True)
        async def tick(context, payload):
            times.append(context.nominal_time)

        await c.serve(worker)
        await c.advance(1)
        on_time = list(times)
        await c.client.repair_undone(JOB)
        await c.advance("10m")
        assert len(times) == len(set(times)) == 1_050
        assert times[len(on_time) :] == sorted(times[len(on_time) :])
        assert await c.client.list_undone(JOB) == []
