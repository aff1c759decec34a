"""A trigger with `keep_unfinished` adds no run while its key has an unfinished one."""

from datetime import timedelta

import pytest

from tests.features.test_later import HOUR, NOW
from tests.features.test_per_key import JOB, MINUTE, Target
from tocsin import RunState, Trigger, Worker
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
        again = await target.send("again", keep_unfinished=True)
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
