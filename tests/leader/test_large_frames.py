"""The leader examines a large frame in steps, and only the reports that the worker may make."""

import pytest

from tests.support.leader import FakeContext, Node, virtual
from tests.support.turns import calls_by_turn
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import RunState
from tocsin_node.leader.leases import Leases
from tocsin_node.runtime import slicing
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.workers import _heartbeats, _reports

Item = worker_pb2.Completions.Item
UNKNOWN = worker_pb2.Lease(run="default/none/manual-1@_list", fencing_token=1)
COSTLY = {
    "_listed": Item(lease=UNKNOWN, parts={"names": ["a", "b"]}),
    "_error_message": Item(lease=UNKNOWN, error={"kind": "Boom", "message": "\x01" * 100}),
}


def count_by_turn(node, monkeypatch, function):
    """Makes each call of the function take a whole slice. Returns its calls by turn of the loop."""
    calls = calls_by_turn(monkeypatch, _reports, function)
    elapsed_ms = node.replica.clock.elapsed_ms

    def slow_clock():
        return elapsed_ms() + calls.total() * slicing.SHARED_SLICE_MS

    monkeypatch.setattr(node.replica.clock, "elapsed_ms", slow_clock)
    monkeypatch.setattr(node.service.time_slice, "_elapsed_ms", slow_clock)
    return calls


@pytest.mark.parametrize("function", COSTLY)
@virtual
async def test_the_leader_yields_between_the_reports_of_a_frame(function, monkeypatch):
    async with Node() as node:
        await node.propose(c.UseSchema(11))
        worker = node.worker()
        await worker.greet()
        calls = count_by_turn(node, monkeypatch, function)
        acks = await worker.report(*[COSTLY[function]] * 30)
        assert len(acks) == calls.total() == 30
        assert max(calls.values()) == 1


@virtual
async def test_a_later_frame_does_not_pass_one_that_is_being_examined(monkeypatch):
    async with Node() as node:
        await node.create()
        worker = node.worker()
        await worker.greet()
        run = await node.trigger()
        (item,) = await worker.take()
        count_by_turn(node, monkeypatch, "_error_message")
        failure = Item(lease=item.lease, error={"kind": "Boom"})
        worker.send(completions={"seq": 1, "items": [COSTLY["_error_message"]] * 30 + [failure]})
        worker.send(completions={"seq": 2, "items": [Item(lease=item.lease, result=b"")]})
        assert [(await worker.next("completion_acks")).seq for _ in range(2)] == [1, 2]
        assert node.run(run).state is RunState.FAILED


@pytest.mark.parametrize("function", COSTLY)
@virtual
async def test_a_report_for_a_lease_of_someone_else_is_not_examined(function, monkeypatch):
    monkeypatch.setattr(FakeContext, "caller", Caller("shop:worker", ("worker:default",)))
    async with Node() as node:
        await node.propose(c.UseSchema(11))
        worker = node.worker()
        await worker.greet()
        calls = count_by_turn(node, monkeypatch, function)
        (ack,) = await worker.report(COSTLY[function])
        assert ack.outcome == worker_pb2.COMPLETION_OUTCOME_RUN_NOT_FOUND
        assert calls.total() == 0


@virtual
async def test_many_leases_are_renewed_in_steps(monkeypatch):
    async with Node() as node:
        count = 2 * _heartbeats.RENEWED_AT_ONCE + 1
        calls = calls_by_turn(monkeypatch, Leases, "renew")
        worker = node.worker(held=[UNKNOWN] * count)
        assert len((await worker.greet()).lost) == count
        assert len((await worker.heartbeat(*[UNKNOWN] * count)).lost) == count
        assert (calls.total(), max(calls.values())) == (6, 1)
