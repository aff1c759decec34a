"""An alert does not wait for a concurrency limit that other runs fill."""

import asyncio

import pytest

from tests.promises.test_limits import NAMESPACE, QUEUE, finish, set_gate
from tests.support.leader import Node, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import DEFAULT_EVENTS, Notify, Overlap, RetryPolicy
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.runs import grant
from tocsin_node.core.snapshot import restore, snapshot

OPS = "default/ops"


async def hung_at_limit(kinds, *, schema=11, handler="notify"):
    """One run hangs and fills the limits, another waits, and two failures are to be reported."""
    node = Node()
    node.start()
    await node.propose(c.UseSchema(schema))
    await node.create("default/job", overlap=Overlap.ALLOW, retry=RetryPolicy(max_attempts=1))
    await node.create(OPS, handler=handler, overlap=Overlap.ALLOW, notify=Notify(DEFAULT_EVENTS))
    for _ in range(4):
        await node.trigger("default/job")
    worker = node.worker(slots=3)
    await worker.greet()
    _, *failing = await worker.take()
    for kind in kinds:
        await set_gate(node, kind, "default", most=1)
    for item in failing:
        await worker.report(worker_pb2.Completions.Item(lease=item.lease, error={"kind": "Boom"}))
    worker.credit(3)
    return node


async def start_sender(node, handler="notify"):
    sender = node.worker(worker_id="sender", slots=5, handlers=[handler])
    await sender.greet()
    return sender


async def leased_jobs(node):
    await asyncio.sleep(1)
    return sorted(node.state.runs[name].job for name in node.state.leases)


def assert_no_grant(node):
    for name in list(node.state.waiting):
        assert grant(node.state, c.Grant(name, "w", "i")).reason is Reason.BLOCKED


@pytest.mark.parametrize("kinds", [[QUEUE], [NAMESPACE], [QUEUE, NAMESPACE]])
@virtual
async def test_alerts_pass_a_full_limit_one_at_a_time(kinds):
    node = await hung_at_limit(kinds)
    sender = await start_sender(node)
    for _ in range(2):
        assert await leased_jobs(node) == ["default/job", OPS]
        assert_no_grant(node)
        assert restore(snapshot(node.state)).queue_leases["default"].deliveries == 1
        await finish(sender, await sender.take())
    assert await leased_jobs(node) == ["default/job"]
    await node.trigger(OPS)
    assert await leased_jobs(node) == ["default/job", OPS]
    await node.stop()


@pytest.mark.parametrize(("schema", "handler"), [(10, "notify"), (11, "clean_up")])
@virtual
async def test_other_handlers_and_an_older_schema_keep_the_limit(schema, handler):
    node = await hung_at_limit([QUEUE], schema=schema, handler=handler)
    await start_sender(node, handler)
    assert await leased_jobs(node) == ["default/job"]
    assert_no_grant(node)
    await node.stop()


@pytest.mark.parametrize("kind", [QUEUE, NAMESPACE])
@virtual
async def test_an_alert_waits_for_a_pause(kind):
    node = await hung_at_limit([kind])
    await node.propose(c.PauseGate(node.request(), kind, "default", True, ""))
    await start_sender(node)
    assert await leased_jobs(node) == ["default/job"]
    assert_no_grant(node)
    await node.propose(c.PauseGate(node.request(), kind, "default", False, ""))
    assert await leased_jobs(node) == ["default/job", OPS]
    await node.stop()
