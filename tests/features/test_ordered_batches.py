"""`trigger_many` keeps the order of a job with `in_order`, and sends other batches concurrently."""

import asyncio

import pytest

from tests.features.test_later import HOUR
from tocsin import Trigger, Worker
from tocsin.client import _triggered
from tocsin.testing import Cluster
from tocsin_node.raft.errors import OutcomeUnknown
from tocsin_node.service.jobs import _triggers

PARAMS = {"account": {"default": "acme"}, "number": {"type": "integer"}}
KEY = "account-{{param.account}}"
COUNT, BATCH = 30, 3


@pytest.fixture
async def c(monkeypatch):
    monkeypatch.setattr(_triggered, "BATCH_TRIGGERS", BATCH)
    async with Cluster.embedded(nodes=3) as cluster:
        ordered = {"overlap": "in_order", "concurrency_key": KEY}
        for name in "post", "refund":
            await cluster.client.apply_job(name, handler="h", params=PARAMS, **ordered)
        await cluster.client.apply_job("mail", handler="h", params=PARAMS, overlap="allow")
        yield cluster


def numbered(*jobs):
    return [Trigger(jobs[at % len(jobs)], params={"number": at}) for at in range(COUNT)]


async def calls_of(c):
    """Starts a worker, and returns the job and number of each handler call."""
    worker, calls = Worker(slots=8), []

    @worker.handler("h", raw=True)
    async def handle(context, payload):
        calls.append((context.job.removeprefix("default/"), context.params["number"]))

    await c.serve(worker)
    await c.advance(HOUR)
    return calls


def before_batch(monkeypatch, first_number, action):
    """Awaits `action` in the leader, the first time that it gets a certain batch."""
    trigger, pending = _triggers.Triggers._trigger, [action]

    async def intercepted(self, triggers, *args, **options):
        if pending and triggers[0].params["number"] == str(first_number):
            await pending.pop()()
        return await trigger(self, triggers, *args, **options)

    monkeypatch.setattr(_triggers.Triggers, "_trigger", intercepted)
    return pending


async def lose_the_leader():
    raise OutcomeUnknown("the leader changed")


@pytest.mark.parametrize("lost", [0, BATCH, 5 * BATCH])
async def test_a_batch_that_is_sent_again_is_not_overtaken(c, monkeypatch, lost):
    pending = before_batch(monkeypatch, lost, lose_the_leader)
    runs = await c.client.trigger_many(numbered("post", "refund"))
    assert [number for _, number in await calls_of(c)] == list(range(COUNT))
    assert not pending
    assert [run.params["number"] for run in runs] == [str(number) for number in range(COUNT)]
    assert not runs.refused


async def test_the_order_holds_when_the_leader_is_killed(c, monkeypatch):
    loop, arrived = asyncio.get_running_loop(), asyncio.Event()

    async def hang():
        loop.call_soon_threadsafe(arrived.set)
        await asyncio.Event().wait()

    before_batch(monkeypatch, BATCH, hang)
    sending = asyncio.create_task(c.client.trigger_many(numbered("post")))
    await arrived.wait()
    await c.client.get_job("post")  # The other batches in flight arrive meanwhile.
    await c.kill_leader()
    await sending
    assert [number for _, number in await calls_of(c)] == list(range(COUNT))


async def test_a_mixed_call_creates_each_run_once(c, monkeypatch):
    before_batch(monkeypatch, 0, lose_the_leader)
    runs = await c.client.trigger_many(
        numbered("post", "mail", "typo"), request_id="mine", check=False
    )
    assert [run.params["number"] for run in runs] == [str(n) for n in range(COUNT) if n % 3 < 2]
    assert not any(run.repeated for run in runs)
    assert [each.reason for each in runs.refused] == ["JOB_NOT_FOUND"] * (COUNT // 3)
    again = await c.client.trigger_many(
        numbered("post", "mail", "typo"), request_id="mine", check=False
    )
    assert [(run.name, run.repeated) for run in again] == [(run.name, True) for run in runs]
    calls = await calls_of(c)
    assert [number for job, number in calls if job == "post"] == list(range(0, COUNT, 3))
    assert sorted(number for job, number in calls if job == "mail") == list(range(1, COUNT, 3))


async def test_the_parts_of_one_large_request_keep_their_order(c, monkeypatch):
    async def dawdle():
        for _ in range(200):
            await asyncio.sleep(0)

    monkeypatch.setattr(_triggered, "BATCH_TRIGGERS", COUNT)
    monkeypatch.setattr(_triggers, "PART_TRIGGERS", BATCH)
    before_batch(monkeypatch, 0, dawdle)
    await c.client.trigger_many(numbered("post"))
    assert [number for _, number in await calls_of(c)] == list(range(COUNT))


async def test_batches_of_other_jobs_do_not_wait_for_each_other(c, monkeypatch):
    last_arrived = asyncio.Event()

    async def note():
        last_arrived.set()

    before_batch(monkeypatch, 0, last_arrived.wait)
    before_batch(monkeypatch, COUNT - BATCH, note)
    assert len(await c.client.trigger_many(numbered("mail"))) == COUNT
