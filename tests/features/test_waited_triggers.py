"""A trigger that has waited in an outbox acts on its key's timer as of the time of its call."""

from datetime import timedelta

import pytest

from tests.features.test_held_keys import set_limits
from tests.features.test_later import HOUR, NOW
from tests.features.test_per_key import JOB, MINUTE, Target
from tocsin import After, InvalidArgument, Job, Worker
from tocsin._transport.retry import new_request_id
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2


@pytest.fixture
async def target():
    async with Cluster.embedded(nodes=3, now=NOW) as c:
        yield Target(c)


async def send_late(c, text, *, asked, at, **options):
    """Sends a timer that was asked for, and is due, so many minutes after the start."""
    options.setdefault("request_id", new_request_id())
    request = job_pb2.TriggerJobLaterRequest(
        name=JOB, key="v1", payload_override=text.encode(), **options
    )
    request.due_time.FromDatetime(NOW + at * MINUTE)
    request.age.FromMilliseconds((c.now - NOW - asked * MINUTE) // timedelta(milliseconds=1))
    return (await c.client._pool.call(lambda s: s.jobs.TriggerJobLater, request, within=10)).run


async def overdue_timer(target, overlap="allow"):
    """It was due after 10 minutes, and has had no worker for another 10."""
    await target.define(overlap)
    old = await target.send("old", at=NOW + 10 * MINUTE)
    await target.c.advance(20 * MINUTE)
    return old


@pytest.mark.parametrize("overlap", ["allow", "per_key", "queue_all"])
async def test_a_timer_that_was_moved_before_it_was_due_is_cancelled(target, overlap):
    client = target.c.client
    old = await overdue_timer(target, overlap)
    await client.apply_job(Job(name="next", handler="x", after=[After(JOB, "ANY")]))
    new = await send_late(target.c, "new", asked=9, at=40)
    await target.c.kill_leader()
    await target.start(overlap)
    await target.written()
    assert target.writes == [("new", 41)]
    assert (await client.get_run(old.name)).state == "CANCELLED"
    assert (await client.get_job(JOB)).undone_count == 0
    assert [run.upstream async for run in client.list_runs("default/next")] == [new.name]


async def test_a_timer_that_was_due_before_the_next_was_set_still_runs(target):
    await overdue_timer(target)
    await send_late(target.c, "second", asked=11, at=12)
    await send_late(target.c, "third", asked=13, at=15)
    await send_late(target.c, "fourth", asked=14, at=16)
    await target.start("allow")
    assert sorted(await target.written()) == ["fourth", "old", "second"]


async def test_a_slow_call_does_not_turn_a_timer_into_a_trigger_for_now(target):
    await overdue_timer(target)
    await send_late(target.c, "second", asked=12.1, at=12)  # Its age lacks the time of the call.
    await send_late(target.c, "third", asked=13, at=40)
    await target.start("allow")
    assert sorted(await target.written()) == ["old", "second", "third"]


@pytest.mark.parametrize("minutes", [10.5, 12], ids=["running", "retrying"])
@pytest.mark.parametrize(
    ("asked", "options", "expected"),
    [(9, {}, ["new"]), (9, {"keep_existing": True}, ["old"]), (10.2, {}, ["old", "new"])],
    ids=["moved", "kept", "after its time"],
)
async def test_a_started_timer_is_judged_like_a_waiting_one(
    target, minutes, asked, options, expected
):
    await target.start("allow")
    await target.send("old", at=NOW + 10 * MINUTE)
    target.is_down = True
    await target.c.advance(minutes * MINUTE)
    target.is_down = False
    await send_late(target.c, "new", asked=asked, at=40, **options)
    assert await target.written() == expected


async def test_a_repeat_with_another_age_changes_nothing(target):
    await target.define("allow")
    first = await send_late(target.c, "new", asked=0, at=5, request_id="row-1")
    await target.c.advance(10 * MINUTE)
    again = await send_late(target.c, "new", asked=0, at=5, request_id="row-1")
    assert (again.name, again.repeated) == (first.name, True)
    await target.start("allow")
    assert await target.written() == ["new"]


async def test_a_move_needs_no_room_for_another_run(target, monkeypatch):
    set_limits(monkeypatch, pending_runs=1)
    await overdue_timer(target)
    await send_late(target.c, "new", asked=9, at=40)
    await target.start("allow")
    assert await target.written() == ["new"]


async def test_a_negative_age_is_refused(target):
    await target.define("allow")
    with pytest.raises(InvalidArgument, match="age"):
        await send_late(target.c, "new", asked=1, at=40)


@pytest.mark.parametrize("options", [{}, {"parts": 2}], ids=["plain", "parts"])
async def test_each_handler_gets_the_key_of_its_trigger(target, options):
    worker, seen = Worker(slots=8), []

    @worker.handler
    async def note(context):
        seen.append((context.key, context.key and context.grant_time - context.due_time >= HOUR))

    await target.c.client.apply_job(JOB, handler="note", overlap="allow", **options)
    for key in ("a", None, "b"):
        await target.c.client.trigger(JOB, key=key)
    await target.c.advance(HOUR)
    await target.c.serve(worker)
    await target.c.advance(MINUTE)
    assert sorted(seen) == sorted([("a", True), ("", ""), ("b", True)] * options.get("parts", 1))
