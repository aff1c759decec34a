"""Frequent and concurrent triggers share one stream, and each is answered as if it were alone."""

import asyncio
import contextvars
import dataclasses
import threading
from collections.abc import AsyncIterator
from itertools import chain
from typing import Any

import grpc
import pytest
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.rpc import error_details_pb2, status_pb2

import tocsin
from tocsin import Job, OverlapPolicy
from tocsin._transport import link, retry
from tocsin.client import _trigger_stream
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2, run_pb2

Result = job_pb2.TriggerJobsResponse.Result


def run_of(trigger: Any) -> run_pb2.Run:
    return run_pb2.Run(name=f"default/{trigger.name}/manual-{trigger.request_id}", revision=1)


def made(trigger: Any) -> Result:
    return Result(run=run_of(trigger))


def refused(code: grpc.StatusCode, reason: str, *, retry_after_ms: int = 0, **facts: str) -> Result:
    status = status_pb2.Status(code=code.value[0], message="no")
    details: list[Any] = [
        error_details_pb2.ErrorInfo(reason=reason, domain="tocsin.v1", metadata=facts)
    ]
    if retry_after_ms:
        delay = Duration(nanos=retry_after_ms * 1_000_000)
        details.append(error_details_pb2.RetryInfo(retry_delay=delay))
    for detail in details:
        packed = AnyMessage()
        packed.Pack(detail)
        status.details.append(packed)
    return Result(status=status)


async def refuse_stream(kit, requests, context, code, reason, **facts):
    """Reads first, because gRPC can lose the status of a refusal that overtakes a write.

    The client would then retry with single calls, as after any broken stream.
    """
    await anext(requests)
    await kit.refuse(context, code, reason, **facts)


class Script:
    """A node's answers to triggers, by either way, and what came."""

    def __init__(self, node: Any) -> None:
        self.calls: list[str] = []  # request ids
        self.streamed: list[list[str]] = []  # the same of each message
        self.release = asyncio.Event()  # holds back the first call, so that others come meanwhile
        node.answer, node.triggers = self.answer, self.triggers

    async def answer(self, request: Any, context: Any) -> Any:
        self.calls.append(request.request_id)
        if len(self.calls) == 1:
            await self.release.wait()
        return job_pb2.TriggerJobResponse(run=run_of(request))

    async def triggers(self, requests: Any, context: Any) -> AsyncIterator[Any]:
        async for request in requests:
            self.streamed.append([each.request_id for each in request.triggers])
            results = [self.result(each) for each in request.triggers]
            yield job_pb2.StreamTriggersResponse(seq=request.seq, results=results)

    def result(self, trigger: Any) -> Result:
        return made(trigger)


async def outcome(client: tocsin.AsyncClient, request_id: str, name: str = "report") -> str:
    try:
        return (await client.trigger(name, request_id=request_id)).name.partition("manual-")[2]
    except tocsin.ApiError as error:
        return f"{type(error).__name__} {error.reason}"


async def together(
    client: tocsin.AsyncClient, script: Script, ids: list[str], **names: str
) -> list[str]:
    """What becomes of triggers that are sent while a first one, "first", is outstanding."""
    first = asyncio.create_task(outcome(client, "first"))
    async with asyncio.timeout(20):
        while not script.calls:
            await asyncio.sleep(0.001)
        found = await asyncio.gather(
            *(outcome(client, each, names.get(each, "report")) for each in ids)
        )
        script.release.set()
        assert await first == "first"
    return found


async def test_each_has_its_own_outcome_and_they_travel_together(kit, monkeypatch):
    node = await kit.node()
    script = Script(node)

    def result(trigger: Any) -> Result:
        if trigger.name == "missing":
            return refused(grpc.StatusCode.NOT_FOUND, "JOB_NOT_FOUND")
        return made(trigger)

    script.result = result  # type: ignore[method-assign]
    ids = [f"r{number}" for number in range(600)]
    async with tocsin.AsyncClient([node.address]) as client:
        found = await together(client, script, ids, r7="missing")
        assert found[:7] + found[8:] == ids[:7] + ids[8:]
        assert found[7] == "NotFound JOB_NOT_FOUND"
        assert script.calls == ["first"]
        assert sorted(chain(*script.streamed)) == sorted(ids)
        assert len(script.streamed) <= 4
        monkeypatch.setattr(_trigger_stream, "RECENT_S", 0)
        assert await outcome(client, "rare") == "rare"
        assert script.calls == ["first", "rare"]


@pytest.fixture
async def looping(kit, monkeypatch):
    """A node, its script, and a client whose next trigger is a frequent one."""
    monkeypatch.setattr(_trigger_stream, "RECENT_S", 3600)
    monkeypatch.setattr(_trigger_stream, "CHECK_EVERY_S", 0.005)
    node = await kit.node()
    script = Script(node)
    script.release.set()
    async with tocsin.AsyncClient([node.address]) as client:
        await outcome(client, "first")
        yield node, script, client


async def test_a_loop_uses_the_stream_and_closes_it_when_it_is_idle(kit, looping, monkeypatch):
    node, script, client = looping
    closed = []

    async def noting(requests, context):
        context.add_done_callback(closed.append)
        async for response in script.triggers(requests, context):
            yield response

    node.triggers = noting
    assert [await outcome(client, each) for each in "abc"] == ["a", "b", "c"]
    assert (script.calls, script.streamed) == (["first"], [["a"], ["b"], ["c"]])
    monkeypatch.setattr(_trigger_stream, "IDLE_S", 0)
    await kit.until(lambda: closed)
    assert await outcome(client, "d") == "d"
    assert script.streamed[-1] == ["d"]


async def test_only_an_unanswered_trigger_starts_a_search_for_another_leader(
    kit, looping, monkeypatch
):
    node, _, client = looping
    await outcome(client, "a")
    monkeypatch.setattr(link, "SUSPECT_AFTER", 0.01)
    assert await outcome(client, "b") == "b"
    node.status_calls.clear()
    await asyncio.sleep(0.1)
    assert len(node.status_calls) <= 1  # One may have been on its way.

    async def silent(requests, context):
        await asyncio.Event().wait()
        yield

    await client.close()
    await outcome(client, "again")
    node.triggers = silent
    node.status_calls.clear()
    unanswered = asyncio.create_task(outcome(client, "c"))
    await kit.until(lambda: node.status_calls)
    await client.close()
    assert await unanswered == "c"


@pytest.mark.parametrize("is_status_lost", [False, True])
async def test_a_refused_stream_is_tried_again_only_after_a_pause(
    kit, looping, monkeypatch, is_status_lost
):
    node, script, client = looping
    opened = []

    async def full(requests, context):
        opened.append(await anext(requests))
        if is_status_lost:
            await context.abort(grpc.StatusCode.INTERNAL, "Internal error from Core")
        await kit.refuse(context, grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED")
        yield

    node.triggers = full
    monkeypatch.setattr(_trigger_stream, "REFUSED_PAUSE_S", 3600)
    assert await outcome(client, "a") == "a"
    await kit.until(lambda: client._triggers._batchers[client._pool.endpoints].over)
    assert [await outcome(client, each) for each in "bc"] == ["b", "c"]
    assert (script.calls, len(opened)) == (["first", "a", "b", "c"], 1)
    node.triggers = script.triggers
    monkeypatch.setattr(_trigger_stream, "REFUSED_PAUSE_S", 0)
    assert await outcome(client, "d") == "d"
    assert script.streamed == [["d"]]


async def test_a_stream_that_its_node_ends_when_idle_is_replaced(looping):
    node, script, client = looping

    async def once(requests, context):
        yield await anext(script.triggers(requests, context))

    node.triggers = once
    assert [await outcome(client, each) for each in "abc"] == ["a", "b", "c"]
    assert sorted({*script.calls, *chain(*script.streamed)}) == ["a", "b", "c", "first"]
    assert len(script.streamed) >= 2


async def test_a_stream_keeps_no_context_of_the_trigger_that_opened_it(looping):
    _, _, client = looping
    request = contextvars.ContextVar("request")
    request.set("a web request, with its span")
    await outcome(client, "a")
    batcher = client._triggers._batchers[client._pool.endpoints]
    assert request not in batcher._task.get_context()


async def test_a_program_with_a_loop_for_each_trigger_opens_no_stream(looping):
    node, script, _ = looping
    client = tocsin.AsyncClient([node.address])
    for each in "ab":
        assert await asyncio.to_thread(asyncio.run, outcome(client, each)) == each
    assert (script.calls, script.streamed) == (["first", "a", "b"], [])


async def test_triggers_go_as_calls_while_the_node_has_no_room_for_a_stream(kit):
    node = await kit.node()
    script = Script(node)

    async def full(requests, context):
        await refuse_stream(
            kit, requests, context, grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED"
        )
        yield

    node.triggers = full
    ids = [f"r{number}" for number in range(20)]
    async with tocsin.AsyncClient([node.address]) as client:
        assert await together(client, script, ids) == ids
    assert sorted(script.calls) == sorted(["first", *ids])


async def test_a_follower_s_stream_leads_to_the_leader_s(kit: Any) -> None:
    follower, leader = await kit.node("n1"), await kit.node("n2")
    script, other = Script(leader), Script(follower)

    async def not_here(requests: Any, context: Any) -> AsyncIterator[Any]:
        facts = {"leader_id": "n2", "leader_address": leader.address}
        await refuse_stream(
            kit, requests, context, grpc.StatusCode.UNAVAILABLE, "NOT_LEADER", **facts
        )
        yield

    follower.triggers = not_here
    ids = [f"r{number}" for number in range(50)]
    async with tocsin.AsyncClient([follower.address]) as client:
        assert await together(client, other, ids) == ids
    assert other.calls == ["first"]
    assert script.calls == []
    assert sorted(chain(*script.streamed)) == sorted(ids)


async def test_what_a_leader_refuses_as_it_steps_down_goes_to_the_next_one(kit: Any) -> None:
    before, after = await kit.node("n1"), await kit.node("n2")
    script, next_ = Script(before), Script(after)
    facts = {"leader_id": "n2", "leader_address": after.address}
    script.result = lambda each: (  # type: ignore[method-assign]
        made(each)
        if each.request_id == "r0"
        else refused(grpc.StatusCode.UNAVAILABLE, "NOT_LEADER", **facts)
    )
    ids = [f"r{number}" for number in range(50)]
    async with tocsin.AsyncClient([before.address]) as client:
        assert await together(client, script, ids) == ids
    assert script.calls == ["first"]
    assert next_.calls == []
    assert sorted(chain(*next_.streamed)) == sorted(ids[1:])


async def test_what_a_broken_stream_leaves_open_is_asked_again_under_the_same_id(kit: Any) -> None:
    node = await kit.node()
    script = Script(node)

    async def breaks(requests: Any, context: Any) -> AsyncIterator[Any]:
        request = await anext(aiter(requests))
        script.streamed.append([each.request_id for each in request.triggers])
        await context.abort(grpc.StatusCode.UNKNOWN, "Stream removed")
        yield

    node.triggers = breaks
    async with tocsin.AsyncClient([node.address]) as client:
        assert await together(client, script, ["a", "b"]) == ["a", "b"]
    assert sorted(script.streamed[0]) == ["a", "b"]
    assert sorted(script.calls) == ["a", "b", "first"]


async def test_one_that_is_refused_for_now_is_repeated_as_the_node_says(kit: Any) -> None:
    node = await kit.node()
    script = Script(node)
    busy = refused(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", retry_after_ms=10)
    script.result = lambda each: busy if each.request_id == "b" else made(each)  # type: ignore[method-assign]
    async with tocsin.AsyncClient([node.address]) as client:
        assert await together(client, script, ["a", "b"]) == ["a", "b"]
    assert script.calls == ["first", "b"]


async def test_a_silent_stream_is_given_up(kit: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    node = await kit.node()
    script = Script(node)
    began = asyncio.Event()

    async def silent(requests: Any, context: Any) -> AsyncIterator[Any]:
        began.set()
        await asyncio.Event().wait()
        yield

    node.triggers = silent
    async with tocsin.AsyncClient([node.address]) as client:
        monkeypatch.setattr(retry, "TRY_TIMEOUT", 0.3)
        first = asyncio.create_task(outcome(client, "first"))
        second = asyncio.create_task(outcome(client, "second"))
        await began.wait()
        script.release.set()
        assert await first == "first"
        assert await second == "second"
    assert "second" in script.calls


async def test_an_id_that_was_sent_before_says_when_that_was(kit: Any) -> None:
    """Only a call can say so; without it the cluster could not tell a forgotten one from new."""
    node = await kit.node()
    script = Script(node)
    async with tocsin.AsyncClient([node.address]) as client:
        assert await together(client, script, ["a"]) == ["a"]
        script.calls.clear()
        script.release.clear()
        assert await together(client, script, ["a"]) == ["a"]
    assert script.streamed == [["a"]]
    assert script.calls == ["first", "a"]


async def test_time_that_runs_out_on_the_stream_is_told_with_what_it_met(
    kit: Any, monkeypatch
) -> None:
    class TwoTries(retry.Retry):
        """Time runs out during a pause. The next test covers a try that is still in flight."""

        def next(self, failure):
            again = super().next(failure)
            return dataclasses.replace(again, pause=0 if len(self.failures) < 2 else 0.6)

    monkeypatch.setattr("tocsin.client._trigger_stream.Retry", TwoTries)
    node = await kit.node()
    script = Script(node)

    opened: list[int] = []

    async def nobody(requests: Any, context: Any) -> AsyncIterator[Any]:
        opened.append(1)
        await refuse_stream(kit, requests, context, grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        yield

    node.triggers = nobody
    async with tocsin.AsyncClient([node.address], timeout=0.5) as client:
        first = asyncio.create_task(outcome(client, "first"))
        with pytest.raises(tocsin.NoLeader, match=r"TriggerJob did not complete within 0\.5 s"):
            await asyncio.create_task(client.trigger("report", request_id="second"))
        script.release.set()
        await first
        line = client._triggers._batchers[client._pool.endpoints]
        await kit.until(lambda: line.over)  # it is not tried for ever when nobody waits
    assert script.calls == ["first"]
    assert len(opened) > 1


async def test_what_was_sent_and_not_answered_in_time_may_have_been_done(kit: Any) -> None:
    node = await kit.node()
    script = Script(node)
    opened: list[int] = []

    async def refuses_then_takes(requests: Any, context: Any) -> AsyncIterator[Any]:
        opened.append(1)
        if len(opened) == 1:
            await refuse_stream(kit, requests, context, grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        async for request in requests:
            script.streamed.append([each.request_id for each in request.triggers])
            await asyncio.Event().wait()
        yield

    node.triggers = refuses_then_takes
    async with tocsin.AsyncClient([node.address], timeout=1.0) as client:
        first = asyncio.create_task(outcome(client, "first"))
        with pytest.raises(tocsin.ApiError) as failed:
            await asyncio.create_task(client.trigger("report", request_id="second"))
        script.release.set()
        await first
    assert script.streamed == [["second"]]
    assert failed.value.may_have_taken_effect


async def test_closing_the_client_lets_what_is_outstanding_go_on(kit: Any) -> None:
    node = await kit.node()
    script = Script(node)
    began = asyncio.Event()

    async def silent(requests: Any, context: Any) -> AsyncIterator[Any]:
        began.set()
        await asyncio.Event().wait()
        yield

    node.triggers = silent
    client = tocsin.AsyncClient([node.address])
    first = asyncio.create_task(outcome(client, "first"))
    second = asyncio.create_task(outcome(client, "second"))
    await began.wait()
    script.release.set()
    assert await first == "first"
    await client.close()
    assert await second == "second"
    await client.close()


async def test_a_caller_that_gives_up_disturbs_no_other() -> None:
    async with Cluster.embedded() as c:
        await c.client.apply_job("a/b", handler="x", overlap_policy=OverlapPolicy.ALLOW)
        # The cluster has its own thread, and could otherwise answer a call before it is cancelled.
        cancelled = threading.Event()
        c._embedded.loop.call_soon_threadsafe(cancelled.wait)
        calls = [asyncio.create_task(c.client.trigger("a/b")) for _ in range(50)]
        await asyncio.sleep(0)
        for call in calls[::2]:
            call.cancel()
        cancelled.set()
        ended = await asyncio.gather(*calls, return_exceptions=True)
        assert [isinstance(each, asyncio.CancelledError) for each in ended] == [True, False] * 25


async def test_leaders_may_go_while_hundreds_are_outstanding_and_each_run_is_made_once() -> None:
    async with Cluster.embedded(nodes=3) as c:
        await c.client.create_job(Job(name="a/b", handler="x", overlap_policy=OverlapPolicy.ALLOW))
        made: set[str] = set()

        async def caller(number: int) -> None:
            for turn in range(5):
                request_id = f"{number}-{turn}"
                run = await c.client.trigger("a/b", request_id=request_id)
                assert run.name == f"a/b/manual-{request_id}"
                made.add(run.name)

        async def killer() -> None:
            while len(made) < 300:
                await asyncio.sleep(0)
            killed = await c.kill_leader()
            await c.start_node(killed)
            while len(made) < 600:
                await asyncio.sleep(0)
            await c.kill_leader()

        await asyncio.gather(killer(), *(caller(number) for number in range(200)))
        assert len(made) == 1_000
        assert {run.name for run in await c.runs("a/b")} == made


async def test_an_invalid_trigger_gets_the_same_error_alone_and_among_others():
    async with Cluster.embedded() as c:
        await c.client.apply_job("report", handler="x", params=[tocsin.Param("day")])
        with pytest.raises(tocsin.InvalidArgument) as alone:
            await c.client.trigger("report")
        calls = (c.client.trigger("report") for _ in range(5))
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [error.field for error in errors] == ["params.day"] * 5
    assert [error.message for error in errors] == [alone.value.message] * 5
