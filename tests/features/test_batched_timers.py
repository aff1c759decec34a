"""Triggers with a time, input and key, in batches."""

import asyncio
from datetime import timedelta

import pytest

from tocsin import Job, Param, Trigger
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2
from tocsin_node.core.rules.by_request import keyed
from tocsin_node.service.jobs._triggers import Triggers

HOUR = timedelta(hours=1)


@pytest.fixture
async def c():
    async with Cluster.embedded() as cluster:
        first = Job(name="a", handler="h", params=[Param("n", default=0)], start_deadline=HOUR)
        await cluster.client.apply_jobs([first, Job(name="b", handler="other", parts=2)])
        yield cluster


def test_a_batched_trigger_has_every_field_of_the_single_calls():
    def fields(message):
        return {(each.name, each.number, each.type) for each in message.DESCRIPTOR.fields}

    singles = fields(job_pb2.TriggerJobRequest) | fields(job_pb2.TriggerJobLaterRequest)
    batched = fields(job_pb2.TriggerJobsRequest.Trigger)
    assert {field for field in batched if field[0] != "restored"} == singles  # only batches restore


async def test_each_answer_of_a_batch_describes_its_own_run(c):
    now = c.now
    runs = await c.client.trigger_many(
        [
            Trigger("a", key="k", at=now + HOUR, params={"n": 1}),
            Trigger("a", delay="2h", args={"x": 1}),
            Trigger("a", key="too late", delay="400d"),
            Trigger("b", key="k", delay="3h"),
            Trigger("b", delay="4h", only=[1]),
        ],
        check=False,
    )
    assert [(each.key, each.reason) for each in runs.refused] == [("too late", "FIELD_INVALID")]
    assert [round((run.due_time - now) / HOUR) for run in runs] == [1, 2, 3, 4]
    for run in runs:
        stored = await c.client.get_run(run.name)
        for name in "key", "params", "handler", "only", "due_time", "start_deadline_time":
            assert getattr(run, name) == getattr(stored, name)


async def test_concurrent_triggers_with_a_delay_share_log_entries(c):
    calls = (c.client.trigger("a", delay="1d", params={"n": n}) for n in range(500))
    runs = await asyncio.gather(*calls)
    assert {run.due_time - run.create_time for run in runs} == {24 * HOUR}
    assert len({run.name for run in runs}) == 500
    assert len({run.revision for run in runs}) <= 10


async def test_a_single_call_repeats_a_batched_one(c):
    options = {"key": "k", "delay": "1h", "args": {"x": 1}, "request_id": "mine"}
    await c.client.trigger_many([Trigger("a", **options)])
    assert (await c.client.trigger("a", **options)).repeated
    assert (await c.client.trigger_many([Trigger("a", **options)]))[0].repeated


@pytest.mark.parametrize("is_one_request", [False, True])
async def test_the_last_setting_wins_although_the_first_batch_is_slow(
    c, monkeypatch, is_one_request
):
    trigger = Triggers._trigger

    async def slowly(self, triggers, *args, **options):
        for _ in range(200 * (len(triggers) > 1)):
            await asyncio.sleep(0)
        return await trigger(self, triggers, *args, **options)

    monkeypatch.setattr(Triggers, "_trigger", slowly)
    monkeypatch.setattr("tocsin.client._triggered.BATCH_TRIGGERS", 1_000 if is_one_request else 250)
    runs = await c.client.trigger_many(Trigger("a", key="k", params={"n": n}) for n in range(251))
    assert [run.replaced for run in runs] == [False] + [True] * 250
    assert (await c.client.get_by_key("a", "k")).params == {"n": "250"}


async def test_one_call_cancels_more_runs_than_one_entry(c, monkeypatch):
    monkeypatch.setattr(keyed, "CANCELLED_MAX", 2)
    for key in "kkkkkl":
        run = await c.client.trigger("a", key=key, delay="1h")
        await c.client.cancel_runs([run.name])
        await c.client.retry_runs([run.name])
    for _ in range(2):
        assert await c.client.cancel_by_key("a", ["k", "none", "l"], request_id="once") == 6
    assert {run.state async for run in c.client.list_runs()} == {"CANCELLED"}
