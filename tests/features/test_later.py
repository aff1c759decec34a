"""Runs that are triggered for a later time."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tocsin import (
    Cron,
    FailedPrecondition,
    InvalidArgument,
    Job,
    OverlapPolicy,
    Param,
    RunCause,
    RunState,
    Worker,
)
from tocsin.testing import Cluster
from tocsin_node.leader import start_deadlines
from tocsin_node.leader.dispatch import placement

NOW = datetime(2026, 11, 29, 7, 0, 30, tzinfo=UTC)
HOUR = timedelta(hours=1)
JOB = "default/a"


async def serve(c, seconds=0):
    """Starts a worker, and returns the list to which it adds each run's name and start."""
    starts = []

    async def handler(ctx, **_):
        starts.append((ctx.run, c.now))
        if seconds:
            await c.sleep(seconds)

    worker = Worker(slots=4, worker_id="w1")
    worker.add_handler("h", handler)
    await c.serve(worker)
    return starts


async def test_a_run_starts_on_time_despite_failover_pause_edit_and_start_deadline():
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        starts = await serve(c)
        await c.client.apply_job(Job(name=JOB, handler="h", start_deadline=timedelta(seconds=30)))
        first = await c.client.trigger(JOB, delay="1h")
        second = await c.client.trigger(JOB, at=NOW + 2 * HOUR)
        cancelled = await c.client.trigger(JOB, delay=1800)
        assert (first.state, first.due_time) == (RunState.PENDING, NOW + HOUR)
        await c.client.cancel_runs([cancelled.name])
        why = "triggered for later: due at 2026-11-29T08:00:30.000Z"
        assert (await c.client.get_run(first.name)).state_reason == why
        assert (await c.client.get_job(JOB)).waits_for == why
        with pytest.raises(FailedPrecondition, match="2 unfinished runs"):
            await c.client.delete_job(JOB)
        await c.client.apply_job(Job(name=JOB, handler="h", priority=1))
        await c.client.pause_job(JOB, hold=False)
        await c.kill_leader()
        await c.advance("3h")
        assert starts == [(first.name, NOW + HOUR), (second.name, NOW + 2 * HOUR)]


@pytest.mark.parametrize("policy", list(OverlapPolicy))
async def test_waiting_runs_and_the_schedule_ignore_each_other(policy):
    async with Cluster.embedded(now=NOW) as c:
        job = Job(name=JOB, handler="h", schedules=[Cron("* * * * *")], overlap_policy=policy)
        if policy == "IN_ORDER":
            job = replace(job, params=[Param("p", default="x")], concurrency_key="k{{param.p}}")
        await c.client.apply_job(job)
        later = [await c.client.trigger(JOB, delay=HOUR) for _ in range(100)]
        await c.advance("2m")
        runs = await c.runs(JOB)
        expected = 2 if policy in ("ALLOW", "QUEUE_ALL", "PER_KEY", "IN_ORDER") else 1
        assert sum(run.cause is RunCause.SCHEDULE for run in runs) == expected
        starts = await serve(c)
        await c.advance("1m")
        assert len(starts) == expected + 1
        waiting = [run.name for run in await c.runs(JOB) if run.state is RunState.PENDING]
        assert sorted(waiting) == sorted(run.name for run in later)


async def test_a_due_run_waits_for_an_active_one_and_is_not_skipped():
    async with Cluster.embedded(now=NOW) as c:
        starts = await serve(c, seconds=5)
        await c.client.apply_job(Job(name=JOB, handler="h", overlap_policy=OverlapPolicy.SKIP))
        later = await c.client.trigger(JOB, delay=2)
        now = await c.client.trigger(JOB)
        await c.advance(12)
        assert [name for name, _ in starts] == [now.name, later.name]
        assert starts[1][1] >= NOW + timedelta(seconds=5)


async def test_a_run_that_has_come_due_counts_for_the_overlap_policy():
    async with Cluster.embedded(now=NOW) as c:
        job = Job(name=JOB, handler="h", schedules=[Cron("* * * * *")], overlap_policy="SKIP")
        await c.client.apply_job(job)
        await c.client.trigger(JOB, delay=10)
        await c.advance("1m")
        assert [run.cause for run in await c.runs(JOB)] == [RunCause.TRIGGER]


async def test_the_leader_forgets_cancelled_runs_and_keeps_the_others(monkeypatch):
    monkeypatch.setattr(placement, "BATCH_MAX", 2)
    monkeypatch.setattr(start_deadlines, "BATCH_MAX", 2)
    async with Cluster.embedded(now=NOW) as c:
        starts = await serve(c)
        for name, handler in ((JOB, "h"), ("unserved", "none")):
            await c.client.apply_job(Job(name=name, handler=handler, start_deadline=HOUR))
        kept, lapsing = [await c.client.trigger(name, delay=HOUR) for name in (JOB, "unserved")]
        for _ in range(30):
            await c.client.cancel_runs([(await c.client.trigger(JOB, delay="300d")).name])
        group = c._embedded._leader().group
        assert len(group.dispatcher._placement._delayed) < 10
        await c.advance("3h")
        assert starts == [(kept.name, NOW + HOUR)]
        assert (await c.client.get_run(lapsing.name)).state_reason == "start deadline passed"


async def test_a_repeated_request_keeps_the_first_due_time():
    async with Cluster.embedded(now=NOW) as c:
        await c.client.apply_job(Job(name=JOB, handler="h"))
        first = await c.client.trigger(JOB, delay="3d", request_id="x")
        for other in ({"delay": "4d"}, {}):
            with pytest.raises(InvalidArgument, match="x"):
                await c.client.trigger(JOB, request_id="x", **other)
        for wait in ("1h", "2d"):
            await c.advance(wait)
            again = await c.client.trigger(JOB, delay="3d", request_id="x")
            assert (again.name, again.due_time) == (first.name, NOW + 72 * HOUR)


async def test_limits_and_bad_input():
    year = timedelta(days=366)
    async with Cluster.embedded(now=NOW) as c:
        await c.client.apply_job(Job(name=JOB, handler="h"))
        for options, error, message in (
            ({"delay": year + HOUR}, InvalidArgument, "366d"),
            ({"delay": -1}, InvalidArgument, "366d"),
            ({"at": NOW + year + HOUR}, InvalidArgument, "366 days"),
            ({"delay": float("inf")}, ValueError, "out of range"),
            ({"delay": "soon"}, ValueError, "not a duration"),
            ({"delay": True}, TypeError, "delay: got bool"),
            ({"at": NOW.replace(tzinfo=None)}, ValueError, "no time zone"),
            ({"at": NOW.date()}, TypeError, "at: got date"),
            ({"at": NOW, "delay": 0}, ValueError, "not both"),
            ({"request_id": 7}, TypeError, "request_id: got int, expected a str"),
        ):
            with pytest.raises(error, match=message):
                await c.client.trigger(JOB, **options)
        assert await c.runs(JOB) == []
        for options, due in (
            ({"at": NOW - HOUR}, NOW),
            ({"delay": 0}, NOW),
            ({"delay": year}, NOW + year),
            ({"delay": 0.0001}, NOW + timedelta(milliseconds=1)),
            ({"at": NOW + timedelta(microseconds=1)}, NOW + timedelta(milliseconds=1)),
        ):
            assert (await c.client.trigger(JOB, **options)).due_time == due
