"""Waits on a cluster that evicts finished runs."""

import asyncio
import time

import grpc
import pytest

from tests.client.test_overload import PENDING, run_at, sent
from tests.support.async_waiting import until
from tocsin import AsyncClient, Job, NotFound, RunState, WaitTimeout
from tocsin.client import _waiting
from tocsin.testing import Cluster
from tocsin.v1 import run_pb2


@pytest.fixture
async def client():
    async with Cluster.embedded() as cluster:
        await cluster.client.apply_job(Job(name="report", handler="h", keep_runs=1))
        yield cluster.client


@pytest.fixture
def frames(monkeypatch):
    """What waits receive from their watches."""
    frames, receive = [], _waiting._JobWait._receive

    def record(wait, frame):
        frames.append(frame)
        receive(wait, frame)

    monkeypatch.setattr(_waiting._JobWait, "_receive", record)
    return frames


@pytest.mark.parametrize("unfinished", [0, 2])
async def test_a_wait_ends_if_its_run_is_evicted_before_the_watch_sends_it(
    client, frames, monkeypatch, unfinished
):
    monkeypatch.setattr(_waiting, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(_waiting, "EVICTED_AFTER_S", 0.05)
    monkeypatch.setattr(_waiting, "POLL_FIRST_S", 60)
    runs = [await client.trigger("report", request_id=str(n)) for n in range(unfinished + 2)]
    waiting = asyncio.create_task(client.wait_for_runs(runs, 60))
    await until(lambda: frames)
    await client.cancel_runs([run.name for run in runs[-2:]])
    with pytest.raises(NotFound, match=runs[-2].name):
        await waiting


async def test_a_slow_watch_may_still_deliver_an_evicted_run(kit, monkeypatch):
    monkeypatch.setattr(_waiting, "CHECK_EVERY_S", 0.02)
    node = await kit.node()

    async def watch(request, context):
        yield run_pb2.WatchRunsResponse(revision=1, caught_up=True)
        await until(lambda: sent(node, run_pb2.GetRunRequest))
        await asyncio.sleep(0.1)
        yield run_pb2.WatchRunsResponse(revision=2, runs=[run_at(2, "RUN_STATE_SUCCEEDED")])

    async def answer(request, context):
        await kit.refuse(context, grpc.StatusCode.NOT_FOUND, "RUN_NOT_FOUND")

    node.watch, node.answer = watch, answer
    async with AsyncClient([node.address]) as client:
        (run,) = await client.wait_for_runs([PENDING], 60)
    assert run.state is RunState.SUCCEEDED


async def test_a_run_that_is_older_than_an_evicted_one_gets_a_watch(client, frames):
    old, *newer = [await client.trigger("report") for _ in range(3)]
    await client.cancel_runs([run.name for run in newer])
    waiting = asyncio.create_task(client.wait_run(old.name, 60))
    await until(lambda: frames)
    await client.cancel_runs([old.name])
    assert (await waiting).state is RunState.CANCELLED


async def test_a_wait_pauses_while_evictions_outpace_its_watch(kit):
    node = await kit.node()

    async def watch(request, context):
        code, oldest = grpc.StatusCode.OUT_OF_RANGE, str(request.from_revision + 1)
        await kit.refuse(context, code, "REVISION_COMPACTED", oldest_revision=oldest)
        yield

    async def answer(request, context):
        return run_pb2.GetRunResponse(run=run_at(1, "RUN_STATE_PENDING"))

    node.watch, node.answer, began = watch, answer, time.monotonic()
    async with AsyncClient([node.address]) as client:
        with pytest.raises(WaitTimeout):
            await client.wait_for_runs([PENDING], 0.5)
    pauses = (time.monotonic() - began) / _waiting.PAUSE
    assert len(sent(node, run_pb2.WatchRunsRequest)) <= 2 * (pauses + 1)


async def test_a_wait_says_that_an_evicted_run_has_ended(client):
    runs = [await client.trigger("report") for _ in range(3)]
    for run in runs:
        await client.cancel_runs([run.name])
    with pytest.raises(NotFound, match="may have succeeded") as raised:
        await runs[0].wait(60)
    assert raised.value.reason == "RUN_NOT_FOUND"


@pytest.mark.parametrize("first", ["incomplete", "an earlier end"])
async def test_a_wait_outlasts_an_archive_that_is_behind(kit, first):
    node = await kit.node()

    async def watch(request, context):
        code = grpc.StatusCode.OUT_OF_RANGE
        await kit.refuse(context, code, "REVISION_COMPACTED", oldest_revision="9")
        yield

    async def answer(request, context):
        if request.with_archived and len(sent(node, run_pb2.GetRunRequest)) > 1:
            run = run_at(2, "RUN_STATE_SUCCEEDED")
        elif first == "incomplete":
            code = grpc.StatusCode.NOT_FOUND
            await kit.refuse(context, code, "RUN_NOT_FOUND", archive="incomplete")
        else:
            run = run_at(0, "RUN_STATE_FAILED")
        run.archived = True
        return run_pb2.GetRunResponse(run=run)

    node.watch, node.answer = watch, answer
    async with AsyncClient([node.address]) as client:
        (run,) = await client.wait_for_runs([PENDING], 60)
    assert run.state is RunState.SUCCEEDED
