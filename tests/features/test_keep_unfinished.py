"""A trigger with `keep_unfinished` adds no run while its key has an unfinished one."""

import asyncio
from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, NOW
from tests.features.test_per_key import JOB, MINUTE, Target
from tests.support.earlier_pauses import pause_except_triggers
from tocsin import Context, InvalidArgument, RunState, Trigger, Worker
from tocsin.testing import Cluster

POLICIES = "allow", "per_key", "queue_one", "queue_all", "skip", "cancel_running"


@pytest.fixture
async def target():
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        yield Target(c)


@pytest.mark.parametrize("overlap", POLICIES)
async def test_a_waiting_running_or_retrying_run_is_kept_until_it_ends(target, overlap):
    await target.start(overlap)
    target.is_down = True
    first = await target.send("first", delay="1m", keep_unfinished=True)
    assert not first.kept
    for state in RunState.PENDING, RunState.LEASED, RunState.RETRY_WAIT:
        again = await target.send("again", delay="1m", keep_unfinished=True)
        assert (again.name, again.state) == (first.name, state)
        assert (again.kept, again.replaced) == (True, False)
        await target.c.advance(MINUTE)
    target.is_down = False
    assert await target.written() == ["first"]
    assert not (await target.send("next", keep_unfinished=True)).kept
    assert await target.written() == ["first", "next"]


async def test_a_cancellation_frees_the_key_before_the_handler_has_stopped(target):
    await target.start("allow")
    await target.send("first")
    await target.c.client.cancel_by_key(JOB, "v1")
    assert not (await target.send("second", keep_unfinished=True)).kept
    assert await target.written() == ["second"]


async def test_an_earlier_run_is_kept_after_the_newest_has_ended(target):
    await target.start("allow")
    old = await target.fail_once()
    await target.send("new")
    await target.c.advance(2 * MINUTE)
    assert (await target.send("again", keep_unfinished=True)).name == old.name
    assert await target.written() == ["new", "old"]


async def test_a_superseded_run_that_gets_no_retry_is_not_kept(target):
    await target.start("per_key")
    target.is_down = True
    await target.send("old")
    new = await target.send("new")
    await target.c.client.cancel_runs([new.name])
    target.is_down = False
    assert not (await target.send("last", keep_unfinished=True)).kept
    assert await target.written() == ["last"]


@pytest.mark.parametrize("minutes", [0, 2], ids=["running", "retrying"])
async def test_resuming_with_skip_spares_triggered_runs_whether_or_not_they_were_kept(
    target, minutes
):
    await target.start("allow")
    await target.fail_once("kept", minutes)
    await target.fail_once("other", minutes)
    await target.c.client.pause_job(JOB, hold=True)
    assert (await target.send("again", "kept", keep_unfinished=True)).kept
    assert await target.written() == []
    await target.c.client.resume_job(JOB, skip=True)
    assert await target.written() == ["old", "old"]


async def test_a_repeated_request_creates_no_run_after_the_kept_one_has_ended(target):
    await target.start("allow")
    await target.send("first")
    await target.send("again", keep_unfinished=True, request_id="again")
    await target.c.advance(HOUR)
    assert (await target.send("again", keep_unfinished=True, request_id="again")).repeated
    assert await target.written() == ["first"]


async def test_a_batch_keeps_the_first_run_of_each_key(target):
    await target.start("allow")
    wanted = [("a", b"a1"), ("b", b"b1"), ("a", b"a2")]
    runs = await target.c.client.trigger_many(
        Trigger(JOB, payload, key=key, keep_unfinished=True) for key, payload in wanted
    )
    assert [run.kept for run in runs] == [False, False, True]
    assert sorted(await target.written()) == ["a1", "b1"]


async def test_a_declared_job_takes_the_option(target):
    worker, calls = Worker(app="shop"), []

    @worker.job(overlap="allow")
    async def sync(version: int):
        calls.append(version)
        await target.c.sleep(60)

    await target.c.serve(worker)
    await worker.sync_async()
    once = sync.using(target.c.client, key="7", keep_unfinished=True)
    await once.trigger_async(1)
    await target.c.advance(timedelta(seconds=1))
    assert (await once.trigger_async(2)).kept
    assert (await target.c.client.trigger_many([once.prepare(3)]))[0].kept
    await target.c.advance(HOUR)
    assert calls == [1]


@pytest.mark.parametrize(
    ("options", "message"),
    [({}, "needs a key"), ({"key": "k", "keep_existing": True}, "not both")],
)
async def test_mistakes_create_no_run(target, options, message):
    await target.start("allow")
    with pytest.raises(ValueError, match=message):
        await target.c.client.trigger(JOB, keep_unfinished=True, **options)
    with pytest.raises(ValueError, match=message):
        await target.c.client.trigger_many([JOB, Trigger(JOB, keep_unfinished=True, **options)])
    assert await target.written() == []


@pytest.mark.parametrize(
    ("timer", "delay", "minute"), [("3m", None, 1), ("3m", "1m", 2), ("1m", "3m", 2)]
)
async def test_a_timer_runs_at_the_earlier_of_both_times(target, timer, delay, minute):
    await target.start("allow")
    await target.send("timer", delay=timer)
    assert (await target.send("button", delay=delay, keep_unfinished=True)).kept
    await target.c.kill_leader()
    await target.c.advance(5 * MINUTE)
    assert target.writes == [("timer", minute)]


@pytest.mark.parametrize(("delay", "writes"), [(None, [("timer", 1)]), ("1m", [])])
async def test_in_an_earlier_hold_only_a_trigger_for_now_starts_the_timer(target, delay, writes):
    await target.start("allow")
    await target.send("timer", delay="1d")
    await pause_except_triggers(target.c.client, JOB)
    await target.send("button", delay=delay, keep_unfinished=True)
    await target.c.advance(3 * MINUTE)
    assert target.writes == writes


async def test_a_trigger_does_not_end_a_backoff(target):
    await target.start("allow")
    await target.fail_once()
    await target.send("button", keep_unfinished=True)
    await target.c.advance(3 * MINUTE)
    assert target.writes == []


async def poll_four_times(c, send, *, fails_once=False, **options):
    """Returns the polls of a handler that sets its next run and then continues for a while."""
    worker, polls = Worker(app="shop"), []

    @worker.job(retry_initial="2s", **options)
    async def poll(ctx: Context, left: int):
        if ctx.attempt == 1:
            polls.append(left)
        if left:
            await send(once, left - 1)
        if fails_once and ctx.attempt == 1 and left == 3:
            raise ConnectionError
        await c.sleep(3)

    once = poll.using(key="shop-7", keep_unfinished=True)
    await c.serve(worker)
    await worker.sync_async()
    await once.trigger_async(3)
    await c.advance("40s")
    return polls


async def after_a_delay(job, left):
    await job.using(delay="5s").trigger_async(left)


@pytest.mark.parametrize("overlap", ["allow", "per_key", "queue_one"])
async def test_a_handler_sets_its_next_timer(target, overlap):
    assert await poll_four_times(target.c, after_a_delay, overlap=overlap) == [3, 2, 1, 0]


async def test_a_retried_handler_has_one_successor(target):
    assert await poll_four_times(target.c, after_a_delay, fails_once=True) == [3, 2, 1, 0]


async def test_a_part_sets_the_next_timer_of_its_run(target):
    assert await poll_four_times(target.c, after_a_delay, parts=1) == [3, 2, 1, 0]


async def test_a_predecessor_that_is_still_running_does_not_end_the_chain(target):
    async def in_a_batch(job, left):
        await asyncio.to_thread(client.trigger_many, [job.prepare(left)])

    client = target.c.sync_client()
    assert await poll_four_times(target.c, in_a_batch) == [3, 2, 1, 0]


@pytest.mark.parametrize(("key", "writes"), [("v1", ["first", "next"]), ("other", ["first"])])
async def test_a_command_is_known_by_its_variable(target, monkeypatch, key, writes):
    await target.start("allow")
    first = await target.send("first")
    other = await target.send("other", "other")
    monkeypatch.setenv("TOCSIN_RUN", (first if key == "v1" else other).name)
    await target.send("next", keep_unfinished=True)
    await target.c.advance(2 * MINUTE)
    assert [text for text, _ in target.writes if text != "other"] == writes


async def test_a_calling_run_that_is_too_long_is_refused(target, monkeypatch):
    await target.start("allow")
    monkeypatch.setenv("TOCSIN_RUN", "x" * 513)
    with pytest.raises(InvalidArgument, match="calling_run"):
        await target.send("next", keep_unfinished=True)
