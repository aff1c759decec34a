"""`fixed_delay`."""

from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, NOW
from tocsin import ApiError, Cron, FailedPrecondition, InvalidArgument, Job, Worker
from tocsin.testing import Cluster
from tocsin_node.core.rules.resources import capacity

JOB, MINUTE = "default/poll", timedelta(minutes=1)


@pytest.fixture
async def c():
    """A cluster whose handler takes two minutes. `starts` has the minute of each call."""
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        worker, c.starts, c.fails = Worker(), [], False

        @worker.handler("poll", raw=True)
        async def poll(context, payload):
            c.starts.append(round((c.now - NOW) / MINUTE))
            await c.sleep(120)
            if c.fails:
                raise ConnectionError

        await c.serve(worker)
        yield c


async def define(c, **fields):
    fields = {"handler": "poll", "fixed_delay": "5m", "max_attempts": 1, **fields}
    return await c.client.apply_job(JOB, **fields)


async def next_run(c):
    (run,) = [run async for run in c.client.list_runs(JOB) if not run.end_time]
    return run


async def test_each_run_is_due_a_delay_after_any_end(c):
    await define(c)
    await c.advance(3 * MINUTE)
    await c.kill_leader()
    c.fails = True
    await c.advance(7 * MINUTE)
    await c.client.cancel_runs([(await next_run(c)).name])
    await c.advance(13 * MINUTE)
    assert c.starts == [0, 7, 15, 22]


async def test_triggers_and_retries_start_no_second_chain(c):
    c.fails = True
    await define(c, fixed_delay="20m")
    first = await next_run(c)
    await c.advance(3 * MINUTE)
    await c.client.retry_runs([first.name])
    await c.client.trigger(JOB)
    await c.advance(HOUR)
    assert c.starts == [0, 3, 5, 22, 44]


async def test_edits_and_pauses_count_from_the_last_end(c):
    await define(c, handler="typo")
    assert (await define(c, fixed_delay="1d")).job.warnings == ()
    await c.advance(3 * MINUTE)
    await define(c, fixed_delay="10m")
    await c.client.pause_job(JOB, hold=False)
    await c.client.resume_job(JOB)
    await c.advance(10 * MINUTE)
    await c.client.pause_job(JOB, hold=False)
    await c.advance(HOUR)
    await c.client.resume_job(JOB)
    await c.advance(3 * MINUTE)
    await c.client.reschedule_run((await next_run(c)).name, delay=0)
    await c.advance(MINUTE)
    await c.client.apply_job(JOB, handler="poll")
    await c.advance(HOUR)
    assert c.starts == [0, 12, 73, 76]


async def test_until_it_is_due_the_next_run_is_no_backlog_and_blocks_no_deletion(c):
    await define(c)
    await c.advance(MINUTE)
    with pytest.raises(FailedPrecondition):
        await c.client.delete_job(JOB)
    await c.advance(2 * MINUTE)
    job, queue = await c.client.get_job(JOB), await c.client.get_queue("default")
    assert job.next_fire_time == (await next_run(c)).due_time
    assert (job.active_run_count, job.deferred_run_count, job.waits_for) == (0, 0, "")
    assert (queue.waiting_run_count, queue.deferred_run_count) == (0, 0)
    assert (await c.client.count_losses([JOB]))[JOB].timer_count == 0
    await c.client.delete_job(JOB)
    await c.advance(HOUR)
    assert c.starts == [0]


async def test_failures_pause_the_job_and_raise_its_alert(c):
    c.fails = True
    await define(c, pause_after_failures=2, must_succeed_within="30m")
    await c.advance(HOUR)
    assert (await c.client.get_job(JOB)).alert
    c.fails = False
    await c.client.resume_job(JOB)
    await c.advance(10 * MINUTE)
    assert (c.starts, (await c.client.get_job(JOB)).alert) == ([0, 7, 60, 67], None)


async def test_max_runs_finishes_the_job_and_each_run_starts_its_dependants(c):
    await define(c, max_runs=2, must_succeed_within="30m")
    await c.client.apply_job("next", handler="x", after=[JOB])
    await c.advance(HOUR)
    job = await c.client.get_job(JOB)
    assert (c.starts, job.finished, job.alert) == ([0, 7], True, None)
    assert (await c.client.get_job("next")).active_run_count == 2


@pytest.mark.parametrize("fields", [{}, {"parts": 1}])
async def test_a_backlog_of_its_dependants_holds_the_job_back(c, monkeypatch, fields):
    monkeypatch.setattr(capacity, "is_near_ceiling", lambda state: len(state.waiting) > 3)
    monkeypatch.setattr(capacity, "must_coalesce", lambda state, _: len(state.waiting) > 3)
    await define(c, **fields)
    await c.client.apply_job("next", handler="x", after=[JOB], overlap="allow")
    await c.advance(30 * MINUTE)
    assert c.starts == [0, 7, 14]
    held = await c.client.get_run((await next_run(c)).name)
    assert "too many pending runs" in held.state_reason
    await c.client.cancel_runs([run.name async for run in c.client.list_runs("default/next")])
    await c.advance(2)
    assert c.starts == [0, 7, 14, 30]


@pytest.mark.slow
async def test_the_chain_and_the_turns_of_a_key_last_for_a_year(c):
    await define(c, fixed_delay="40d", overlap="per_key", keep_runs=1)
    for _ in range(10):
        await c.client.trigger(JOB, key="k", delay="1d")
        await c.advance(timedelta(days=40))
    assert [minute // 1_440 for minute in c.starts] == [d for d in range(400) if d % 40 < 2]


@pytest.mark.parametrize(
    "fields",
    [{"every": "1h"}, {"jitter": "1m"}, {"fixed_delay": "500ms"}, {"fixed_delay": "367d"}],
    ids=str,
)
async def test_a_conflict_or_a_delay_out_of_range_is_refused(c, fields):
    with pytest.raises(InvalidArgument, match="fixed_delay"):
        await define(c, **fields)


async def test_a_batch_checks_each_job_for_schedules(c):
    both = [[], [Cron("0 * * * *")]]
    jobs = [Job(name=f"j{len(s)}", handler="x", fixed_delay=HOUR, schedules=s) for s in both]
    assert [each.ok for each in await c.client.apply_jobs(jobs, check=False)] == [True, False]
    assert (await c.client.get_job("j0")).active_run_count == 1


async def test_what_needs_scheduled_times_is_refused_with_the_reason(c):
    await define(c)
    with pytest.raises(ApiError, match="fixed delay"):
        await c.client.backfill(JOB, NOW - HOUR)
    with pytest.raises(ApiError, match="fixed delay"):
        await c.client.apply_job("next", handler="x", every="1h", needs=[JOB])
    await c.client.apply_job(JOB, handler="poll", every="1h")
    await c.client.apply_job("next", handler="x", every="1h", needs=[JOB])
    with pytest.raises(ApiError, match="other jobs need"):
        await define(c)
