"""A worker is asked to leave, and the call is answered when it has said that it will."""

import asyncio
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration

from tests.support.leader import Node, until, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError
from tocsin_node.service.access.caller import ANONYMOUS
from tocsin_node.service.context import CallContext
from tocsin_node.service.workers._drains import ANSWER_WITHIN_S, RETURN_WITHIN_MS

SETTLED_S = RETURN_WITHIN_MS / 1_000

CALL = CallContext(time_remaining=lambda: None, write=None, caller=ANONYMOUS)


def ask(node: Node, worker_id: str = "w1", **more: Any) -> asyncio.Task[Any]:
    request = worker_pb2.DrainWorkerRequest(worker_id=worker_id, request_id="r", **more)
    return asyncio.ensure_future(node.service.DrainWorker(request, None))


@virtual
async def test_the_call_is_answered_when_every_process_of_that_name_has_said_so() -> None:
    async with Node() as node:
        one, two = node.worker(instance_id="1"), node.worker(instance_id="2")
        other = node.worker(worker_id="w2")
        for worker in (one, two, other):
            await worker.greet()
        call = ask(node, reason="kernel update")
        for worker in (one, two):
            assert (await worker.next("drain")).reason == "kernel update"
        one.send(drain=worker_pb2.Drain(reason="kernel update"))
        await asyncio.sleep(0.5)
        assert not call.done()
        two.send(drain=worker_pb2.Drain(reason="kernel update"))
        found = (await call).workers
        assert [(w.worker_id, w.instance_id, w.draining) for w in found] == [
            ("w1", "1", True),
            ("w1", "2", True),
        ]
        again = await ask(node)  # nobody is told twice
        assert [worker.instance_id for worker in again.workers] == ["1", "2"]
        assert one.silent()
        assert other.silent()


@virtual
async def test_one_process_of_a_name_can_be_meant_alone() -> None:
    async with Node() as node:
        one, two = node.worker(instance_id="1"), node.worker(instance_id="2")
        await one.greet()
        await two.greet()
        call = ask(node, instance_id="2")
        await two.next("drain")
        two.send(drain=worker_pb2.Drain(reason="x"))
        assert [worker.instance_id for worker in (await call).workers] == ["2"]
        assert one.silent()


@virtual
async def test_a_worker_that_drains_is_told_of_an_earlier_deadline_and_of_no_later_one() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        worker.send(drain=worker_pb2.Drain(reason="SIGTERM"))
        assert len((await ask(node)).workers) == 1
        call = ask(node, deadline=Duration(seconds=60))
        assert (await worker.next("drain")).deadline.seconds == 60
        await asyncio.sleep(0.5)
        assert not call.done(), "it has not heard of the deadline yet"
        worker.send(drain=worker_pb2.Drain(reason="SIGTERM", deadline=Duration(seconds=59)))
        assert len((await call).workers) == 1
        assert len((await ask(node, deadline=Duration(seconds=90))).workers) == 1
        assert worker.silent()
        hurried = ask(node, deadline=Duration())
        assert (await worker.next("drain")).HasField("deadline"), "0 is at once, not never"
        worker.send(drain=worker_pb2.Drain(reason="SIGTERM", deadline=Duration()))
        assert len((await hurried).workers) == 1


@virtual
async def test_a_deadline_that_is_none_is_refused() -> None:
    async with Node() as node:
        for wrong in (Duration(seconds=-1), Duration(seconds=366 * 86_400), Duration(nanos=-5)):
            with pytest.raises(RequestError) as refused:
                await ask(node, deadline=wrong)
            assert [fault.field for fault in refused.value.violations] == ["deadline"]


@virtual
async def test_a_worker_that_does_not_answer_is_told_of_and_one_that_redials_is_asked_again() -> (
    None
):
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        began = asyncio.get_running_loop().time()
        with pytest.raises(RequestError) as refused:
            await ask(node)
        assert refused.value.reason == "WORKER_SILENT"
        assert asyncio.get_running_loop().time() - began == pytest.approx(ANSWER_WITHIN_S)
        call = ask(node)
        await until(lambda: len(node.dispatcher.sessions.watchers) == 1)
        await worker.close()
        again = node.worker()
        await again.greet()
        await again.next("drain")
        again.send(drain=worker_pb2.Drain(reason="x"))
        assert len((await call).workers) == 1
        assert not node.dispatcher.sessions.watchers


@virtual
async def test_a_new_leader_calls_no_worker_unknown_before_they_can_have_returned() -> None:
    async with Node() as node:
        with pytest.raises(RequestError) as early:
            await ask(node)
        assert early.value.reason == "LEADER_NOT_READY"
        await asyncio.sleep(SETTLED_S)
        with pytest.raises(RequestError) as late:
            await ask(node)
        assert late.value.reason == "WORKER_NOT_FOUND"
        with pytest.raises(RequestError) as bad:
            await ask(node, "", reason="x" * 257)
        assert {fault.field for fault in bad.value.violations} == {"worker_id", "reason"}


@virtual
async def test_a_worker_with_leases_and_no_session_is_listed_as_lost_where_that_is_asked() -> None:
    async with Node() as node:
        await node.create()
        await node.trigger()
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        await worker.heartbeat(item.lease)
        await worker.close()
        await until(lambda: not node.dispatcher.workers())
        plain = await node.service.ListWorkers(worker_pb2.ListWorkersRequest(), CALL)
        assert not plain.workers
        request = worker_pb2.ListWorkersRequest(with_lost=True)
        (lost,) = (await node.service.ListWorkers(request, CALL)).workers
        assert (lost.worker_id, lost.busy, lost.lost) == ("w1", 1, True)


@virtual
async def test_workers_are_listed_page_by_page_with_the_lost_ones_in_their_place() -> None:
    async with Node() as node:
        await node.create()
        await node.trigger()
        gone = node.worker(worker_id="w3", instance_id="3a")
        await gone.greet()
        (item,) = await gone.take()
        await gone.heartbeat(item.lease)
        await gone.close()
        await until(lambda: not node.dispatcher.workers())
        for instance_id in ("4b", "4a", "2b", "2a", "1b", "1a"):
            await node.worker(worker_id=f"w{instance_id[0]}", instance_id=instance_id).greet()
        request = worker_pb2.ListWorkersRequest(with_lost=True, page_size=2)
        pages = []
        while not pages or request.page_token:
            page = await node.service.ListWorkers(request, CALL)
            pages.append([worker.instance_id for worker in page.workers])
            request.page_token = page.next_page_token
        assert pages == [["1a", "1b"], ["2a", "2b"], ["3a", "4a"], ["4b"]]
        whole = await node.service.ListWorkers(worker_pb2.ListWorkersRequest(with_lost=True), CALL)
        assert len(whole.workers) == 7
        assert not whole.next_page_token
        for bad in ({"page_size": 1001}, {"page_token": "x"}):
            with pytest.raises(RequestError):
                await node.service.ListWorkers(worker_pb2.ListWorkersRequest(**bad), CALL)


@virtual
async def test_a_process_that_was_frozen_when_it_was_asked_drains_when_it_is_back() -> None:
    async with Node() as node:
        frozen = node.worker(instance_id="1")
        await frozen.greet()
        frozen.fall_silent()
        with pytest.raises(RequestError) as refused:
            await ask(node, reason="kernel update")
        assert refused.value.reason == "WORKER_SILENT"
        await until(lambda: node.dispatcher.workers() == [])
        back = node.worker(instance_id="1")
        await back.greet()
        assert (await back.next("drain")).reason == "kernel update"
        back.send(drain=worker_pb2.Drain(reason="kernel update"))
        await until(lambda: [each.draining for each in node.dispatcher.workers()] == [True])
        again = node.worker(instance_id="1")
        await again.greet()
        await asyncio.sleep(1)
        assert again.silent(), "it has said so"
