"""A handler that asks to be called again later."""

import copy
from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, JOB, NOW
from tocsin import Job, Notify, Retry, RetryPolicy, Snooze, Worker
from tocsin.testing import Cluster, run_handler

MINUTE = timedelta(minutes=1)


async def start(c, handler, options=None, **fields):
    worker = Worker()
    worker.add_handler("h", handler, **options or {})
    await c.serve(worker)
    await c.client.apply_job(JOB, handler="h", **fields)
    return (await c.client.trigger(JOB)).name


def once(ctx):
    if not ctx.checkpoint:
        ctx.save_checkpoint(ctx.idempotency_key.encode())
        raise Snooze("10m", "not ready")
    return [ctx.attempt, ctx.checkpoint.decode() == ctx.idempotency_key]


async def once_async(ctx):
    if not ctx.checkpoint:
        await ctx.save_checkpoint_async(ctx.idempotency_key.encode())
        raise Snooze(600, "not ready")
    return once(ctx)


async def forever(ctx):
    raise Snooze(10 * MINUTE)


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (once_async, {}),
        (once, {}),
        pytest.param(once, {"executor": "process"}, marks=pytest.mark.slow),
    ],
)
async def test_a_snooze_uses_no_attempt_and_keeps_the_checkpoint_and_key(handler, options):
    strict = Retry(max_attempts=1, give_up_on=(Exception,), wait=HOUR)
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        name = await start(c, handler, options | {"retry": strict}, max_attempts=1)
        await c.advance(9 * MINUTE)
        await c.kill_leader()
        run = await c.client.get_run(name)
        assert (run.state, run.snoozed, run.attempt_count) == ("RETRY_WAIT", True, 0)
        assert run.next_attempt_time == run.first_snooze_time + 10 * MINUTE
        assert run.attempts[0].error.message == "not ready"
        await c.advance(2 * MINUTE)
        run = await c.client.get_run(name)
        assert (run.result_json, run.snoozed, run.snooze_count) == ([1, True], False, 1)
        assert [each.outcome for each in run.attempts] == ["SNOOZED", "SUCCEEDED"]
        assert c.handler_errors == []


async def test_the_parts_of_a_declared_job_snooze():
    worker = Worker(app="shop")
    async with Cluster.embedded(now=NOW) as c:

        @worker.job(parts=2, max_attempts=1, stop_on_failure=True)
        async def load():
            if c.now < NOW + HOUR:
                raise Snooze("1h")

        await c.serve(worker)
        await worker.sync_async()
        name = (await load.trigger_async()).name
        await c.advance(2 * HOUR)
        parts = [run async for run in c.client.list_runs(filter=f"parent={name}")]
        assert [(run.state, run.snooze_count) for run in parts] == [("SUCCEEDED", 1)] * 2


async def test_snoozes_displace_no_failure_and_do_not_lengthen_the_backoff():
    errors = iter([KeyError(), *[Snooze(1)] * 30, KeyError()])

    async def handler(ctx):
        raise next(errors)

    policy = RetryPolicy(initial_backoff=HOUR, backoff_multiplier=2, max_backoff=24 * HOUR)
    async with Cluster.embedded(now=NOW) as c:
        worker = Worker()
        worker.add_handler("h", handler)
        await c.serve(worker)
        await c.client.apply_job(Job(name=JOB, handler="h", retry_policy=policy))
        await c.client.trigger(JOB)
        await c.advance(2 * HOUR)
        (run,) = await c.runs(JOB)
        assert [each.outcome for each in run.attempts] == ["FAILED", *["SNOOZED"] * 4, "FAILED"]
        assert (run.attempt_count, run.snooze_count, run.snoozed) == (2, 30, False)
        assert 1.8 * HOUR <= run.next_attempt_time - run.attempts[-1].end_time <= 2.2 * HOUR


async def test_only_deadlines_raise_events():
    kinds = "ATTEMPT_FAILED", "DEAD_LETTER", "AUTO_PAUSED", "OVERDUE", "ALERT_RAISED"
    async with Cluster.embedded(now=NOW) as c:
        await c.client.apply_job(Job(name="told", handler="other", notify=Notify(events=kinds)))
        limits = {"finish_within": "25m", "must_succeed_within": "45m", "pause_after_failures": 1}
        await start(c, forever, start_deadline="1m", **limits)
        await c.advance(HOUR)
        events = [run.event for run in await c.runs("told")]
        assert [each.kind for each in events] == ["OVERDUE", "ALERT_RAISED"]
        assert "is snoozed" in events[0].error_message


@pytest.mark.parametrize("end", ["CANCELLED", "FAILED"])
async def test_a_snooze_escapes_no_cancellation_or_timeout(end):
    async def handler(ctx):
        try:
            await c.sleep(600)
        finally:
            raise Snooze("1h")

    async with Cluster.embedded(now=NOW) as c:
        name = await start(c, handler, max_attempts=1, attempt_timeout="10s")
        await c.advance(1)
        if end == "CANCELLED":
            await c.client.cancel_runs([name])
        await c.advance(20)
        assert (await c.client.get_run(name)).state == end


async def test_a_snoozed_run_is_found_woken_cancelled_and_retried():
    async with Cluster.embedded(now=NOW) as c:

        async def counts(terms):
            return [run.snooze_count async for run in c.client.list_runs(filter=terms)]

        name = await start(c, forever)
        await c.advance(1)
        await c.client.reschedule_run(name, delay=0)
        await c.advance(1)
        assert await counts("snoozed=true") == await counts("snoozed<2026-11-30") == [2]
        assert await counts("snoozed=false") == await counts("snoozed<2026-11-29") == []
        await c.client.cancel_runs([name])
        assert await counts("snoozed=true") == await counts("snoozed<2026-11-30") == []
        await c.client.retry_runs([name])
        await c.advance(1)
        assert await counts("snoozed=true") == [1]


@pytest.mark.parametrize(("delay", "seconds"), [("1h 1s", 3_601), (-5, 1), (1e99, 31 * 86_400)])
def test_the_delay_is_kept_within_its_limits(delay, seconds):
    snooze = copy.copy(Snooze(delay, "why"))
    assert (snooze.delay.total_seconds(), str(snooze)) == (seconds, "why")


@pytest.mark.parametrize("delay", ["soon", "10", float("nan")])
def test_a_delay_must_be_a_duration(delay):
    with pytest.raises(ValueError, match=r"duration|NaN"):
        Snooze(delay)


def test_a_unit_test_sees_the_snooze():
    with pytest.raises(Snooze, match="not ready"):
        run_handler(once)


async def test_a_woken_run_does_not_count_as_one_that_never_started():
    async with Cluster.embedded() as c:
        worker = Worker(app="shop")

        @worker.job
        async def export():
            raise Snooze("10m")

        await c.serve(worker)
        await worker.sync_async()
        await c.client.trigger("export")
        await c.advance("1m")
        await c.client.pause_queue("default")
        await c.advance("1h")
        assert (await c.client.get_usage("default")).longest_wait is None
