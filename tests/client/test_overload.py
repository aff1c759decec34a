"""Many concurrent calls, slow leaders, and waits without a watch, against scripted nodes."""

import asyncio
import time
from collections import Counter
from dataclasses import replace

import grpc
import pytest

import tocsin
from tests.support.api import until
from tocsin import _convert
from tocsin._transport import call_queue, link, retry, search
from tocsin._transport.channel import _pool
from tocsin.client import _waiting
from tocsin.v1 import job_pb2, run_pb2

SLOTS = call_queue.WINDOW_MAX
RUN = "default/report/manual-1"


@pytest.fixture(autouse=True)
def quick_window(monkeypatch):
    monkeypatch.setattr(call_queue, "STALL_S", 0.01)


def sent(node, kind):
    return [call for call in node.calls if isinstance(call, kind)]


async def blocked_node(kit):
    """A node whose answers wait for the returned event."""
    node, release = await kit.node(), asyncio.Event()

    async def answer(request, context):
        await release.wait()
        return job_pb2.GetJobResponse(job={"name": request.name})

    node.answer, node.leader_id = answer, node.id
    return node, release


async def test_calls_beyond_the_bound_wait_in_the_client_and_are_sent_once(kit):
    node, release = await blocked_node(kit)
    names = [f"default/j{number}" for number in range(3 * SLOTS)]
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        calls = asyncio.gather(*map(client.get_job, names))
        await until(lambda: len(sent(node, job_pb2.GetJobRequest)) >= SLOTS)
        await client.cluster_status(node.address)  # A call to a named node does not wait.
        assert {call.name for call in sent(node, job_pb2.GetJobRequest)} == set(names[:SLOTS])
        release.set()
        assert [job.name for job in await calls] == names
    assert Counter(call.name for call in sent(node, job_pb2.GetJobRequest)) == Counter(names)


async def test_a_call_that_expires_or_is_cancelled_in_the_queue_is_never_sent(kit):
    node, release = await blocked_node(kit)
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        ahead = asyncio.gather(*(client.get_job("ahead") for _ in range(SLOTS)))
        await until(lambda: len(sent(node, job_pb2.GetJobRequest)) == SLOTS)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.create_job(tocsin.Job(name="a", handler="h")), 0.01)
        client.timeout = 0.05
        with pytest.raises(tocsin.DeadlineExceeded, match="was not sent") as caught:
            await client.create_job(tocsin.Job(name="b", handler="h"))
        assert not caught.value.may_have_taken_effect
        release.set()
        await ahead
    assert not sent(node, job_pb2.CreateJobRequest)


async def test_queued_calls_report_the_outage_that_holds_up_the_others(kit):
    node = await kit.node()
    node.answer = lambda _, context: kit.refuse(context, grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        ahead = [asyncio.create_task(client.get_job(f"j{n}")) for n in range(SLOTS)]
        await until(lambda: len({call.name for call in sent(node, job_pb2.GetJobRequest)}) == SLOTS)
        client.timeout = 0.05
        with pytest.raises(tocsin.NoLeader):
            await client.get_job("queued")
        for task in ahead:
            task.cancel()
        await asyncio.gather(*ahead, return_exceptions=True)


async def test_a_place_goes_to_a_call_that_can_still_finish():
    queue = call_queue.CallQueue()
    for _ in range(100):
        queue.note_success("GetJob", 20)
    for _ in range(call_queue.WINDOW_MIN):
        assert await queue.enter(time.monotonic() + 600, 600)
    waits = asyncio.gather(*(queue.enter(time.monotonic() + left, 600) for left in (15, 500)))
    await asyncio.sleep(0)
    queue.leave()
    assert await waits == [False, True]


@pytest.mark.parametrize(("round_trip_ms", "window"), [(3, 7), (30, 34), (200, 64)])
async def test_the_window_covers_the_round_trip_and_little_more(round_trip_ms, window):
    """The node handles one call a millisecond."""
    queue = call_queue.CallQueue()
    calls = [asyncio.create_task(queue.enter(time.monotonic() + 600, 600)) for _ in range(2000)]
    await asyncio.sleep(0)
    queue.note_success("GetJob", round_trip_ms / 1000)
    for _ in range(1500):
        queue.note_success("GetJob", max(round_trip_ms, queue.window) / 1000)
        queue.leave()
    assert round(queue.window) == window
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(retry, "TRY_TIMEOUT", 1.0)
    for module in (link, search):
        monkeypatch.setattr(module, "SUSPECT_AFTER", 0.05)


async def test_a_slow_answer_from_a_live_leader_causes_no_retry(kit, impatient):
    node, release = await blocked_node(kit)
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        call = asyncio.create_task(client.get_job("slow"))
        await until(lambda: len(node.status_calls) > 30)  # 1.5 s at least
        assert len(sent(node, job_pb2.GetJobRequest)) == 1
        node.leader_id = ""
        await until(lambda: len(sent(node, job_pb2.GetJobRequest)) == 2)
        release.set()
        await call


async def test_a_slow_trigger_stream_of_a_live_leader_is_kept(kit, impatient):
    node, release = await kit.node(), asyncio.Event()

    async def answer(request, context):
        await release.wait()
        return job_pb2.TriggerJobResponse(run={"name": "by-call"})

    async def triggers(requests, context):
        async for request in requests:
            await release.wait()
            yield job_pb2.StreamTriggersResponse(
                seq=request.seq, results=[{"run": {"name": "by-stream"}}]
            )

    node.answer, node.triggers, node.leader_id = answer, triggers, node.id
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        calls = asyncio.gather(client.trigger("a"), client.trigger("b"))
        await until(lambda: len(node.status_calls) > 30)
        release.set()
        assert [run.name for run in await calls] == ["by-call", "by-stream"]


def run_at(revision, state, name=RUN):
    return run_pb2.Run(name=name, revision=revision, state=state)


PENDING = _convert.from_run(run_at(1, "RUN_STATE_PENDING"))


@pytest.mark.parametrize("watch", ["refused", "leaderless", "lost"])
async def test_a_wait_polls_when_it_has_no_working_watch(kit, monkeypatch, watch):
    monkeypatch.setattr(_waiting, "POLL_AFTER_S", 0.1)
    node = await kit.node()

    async def frames(request, context):
        if watch == "lost" and len(node.calls) == 1:
            yield run_pb2.WatchRunsResponse(revision=1, caught_up=True)
        while watch == "leaderless":
            yield run_pb2.WatchRunsResponse(revision=1, heartbeat=True, leaderless=True)
            await asyncio.sleep(0.02)
        await kit.refuse(context, grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED")

    async def answer(request, context):
        return run_pb2.GetRunResponse(run=run_at(2, "RUN_STATE_SUCCEEDED"))

    node.watch, node.answer = frames, answer
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        (run,) = await client.wait_for_runs([PENDING], timeout=10)
    assert run.state is tocsin.RunState.SUCCEEDED


async def test_a_wait_for_many_jobs_opens_few_watches_at_a_time(kit):
    node = await kit.node()

    async def refused(request, context):
        await kit.refuse(context, grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", retry_after=1)
        yield

    async def answer(request, context):
        if len(sent(node, run_pb2.GetRunRequest)) <= len(runs):
            return run_pb2.GetRunResponse(run=run_at(1, "RUN_STATE_PENDING", request.name))
        watched.append(len({call.parent for call in sent(node, run_pb2.WatchRunsRequest)}))
        return run_pb2.GetRunResponse(run=run_at(2, "RUN_STATE_SUCCEEDED", request.name))

    node.watch, node.answer, watched = refused, answer, []
    runs = [replace(PENDING, name=f"default/j{number}/manual-1") for number in range(50)]
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        ended = await client.wait_for_runs(runs, timeout=30)
    assert {run.state for run in ended} == {tocsin.RunState.SUCCEEDED}
    assert watched[0] == _pool.OPENINGS_MAX


async def test_a_wait_with_a_working_watch_does_not_poll(kit, monkeypatch):
    monkeypatch.setattr(_waiting, "POLL_FIRST_S", 0.1)
    monkeypatch.setattr(_waiting, "POLL_AFTER_S", 60)
    node = await kit.node()

    async def frames(request, context):
        yield run_pb2.WatchRunsResponse(revision=1, caught_up=True)
        await asyncio.sleep(0.5)
        node.calls.clear()  # It may have polled before the first message arrived.
        await asyncio.sleep(1)
        yield run_pb2.WatchRunsResponse(revision=2, runs=[run_at(2, "RUN_STATE_FAILED")])

    async def answer(request, context):
        return run_pb2.GetRunResponse(run=run_at(1, "RUN_STATE_PENDING"))

    node.watch, node.answer = frames, answer
    async with tocsin.AsyncClient([node.address], timeout=60) as client:
        (run,) = await client.wait_for_runs([PENDING], timeout=20)
    assert run.state is tocsin.RunState.FAILED
    assert not sent(node, run_pb2.GetRunRequest)


async def test_a_wait_does_not_report_a_stale_state_as_current(kit, monkeypatch):
    monkeypatch.setattr(_waiting, "STALE_AFTER_S", 0.1)
    node = await kit.node()
    await node.stop()
    async with tocsin.AsyncClient([node.address]) as client:
        with pytest.raises(tocsin.WaitTimeout, match=r"no current state.*last seen PENDING"):
            await client.wait_for_runs([PENDING], timeout=0.3)


async def test_a_call_that_an_outage_left_no_time_does_not_blame_overload(kit):
    node = await kit.node()

    async def answer(request, context):
        if len(node.calls) == 1:
            await asyncio.sleep(2.05)  # over half of the call's time
            await kit.refuse(context, grpc.StatusCode.UNAVAILABLE, "SHARD_UNAVAILABLE")
        exhausted = grpc.StatusCode.RESOURCE_EXHAUSTED
        await kit.refuse(context, exhausted, "OVERLOADED", retry_after=2, expired="true")

    node.answer = answer
    async with tocsin.AsyncClient([node.address], timeout=4) as client:
        with pytest.raises(tocsin.Unavailable) as raised:
            await client.create_job(tocsin.Job(name="report", handler="h"))
    assert raised.value.reason == "SHARD_UNAVAILABLE"
    assert not raised.value.may_have_taken_effect
