"""An attempt is refunded only if its code cannot have started, and no lease is left behind."""

import asyncio

import pytest

from tests.support.leader import JOB, Node, WorkerStream, together, until, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import AttemptOutcome, Overlap, RetryPolicy, RunState


async def assigned(node: Node, count: int = 1, **job: object) -> tuple[WorkerStream, list]:
    """A current worker with runs of one log entry, which it has not acknowledged yet."""
    await node.create(overlap=Overlap.ALLOW, **job)
    for _ in range(count):
        await node.trigger()
    worker = node.worker(slots=count)
    worker.hello.reads_confirmations = True
    assert (await worker.greet()).sends_confirmations
    leases = [item.lease for item in await worker.take()]
    assert len(leases) == count
    return worker, leases


@pytest.mark.parametrize("talks_s", [1.9, 2.2, 3.0, 9.0])
@virtual
async def test_every_lease_of_a_grant_ends_when_its_worker_talks_and_then_dies(talks_s) -> None:
    async with Node() as node:
        worker, leases = await assigned(node, 3, lease_duration_ms=4_000)
        for _ in range(round(talks_s * 10)):
            worker.beat()
            await asyncio.sleep(0.1)
        await worker.close()
        await asyncio.sleep(5)
        assert [node.run(lease.run).state for lease in leases] == [RunState.PENDING] * 3


@virtual
async def test_a_credit_is_answered_with_a_confirmation_and_the_attempt_then_counts() -> None:
    async with Node() as node:
        worker, (lease,) = await assigned(node, retry=RetryPolicy(max_attempts=1))
        rounds, entries = node.engine.rounds, len(node.engine.log)
        worker.credit(0)
        assert list((await worker.next("confirmed")).fencing_tokens) == [lease.fencing_token]
        assert (node.engine.rounds, len(node.engine.log)) == (rounds, entries)
        await worker.close()
        await until(lambda: node.run(lease.run).state is not RunState.LEASED)
        assert node.run(lease.run).state is RunState.FAILED
        assert node.run(lease.run).attempts[0].outcome is AttemptOutcome.LEASE_EXPIRED


@pytest.mark.parametrize("applied", [False, True])
@virtual
async def test_an_assignment_that_is_being_released_is_not_confirmed(applied) -> None:
    async with Node() as node:
        worker, other = node.worker(slots=1), node.worker(worker_id="w2", slots=1)
        worker.hello.reads_confirmations = True
        await together(worker.greet(), other.greet())
        for name in "ab":
            await node.create(f"default/{name}", every_s=10)
        ((item,), (shared,)) = await together(worker.take(), other.take())
        assert item.lease.fencing_token == shared.lease.fencing_token
        worker.fall_silent()
        if not applied:
            node.engine.open.clear()
        while not any(isinstance(one[0], c.Release) for one in node.engine.arrived):
            other.beat()  # which keeps the leader waiting for the rest of this grant
            await asyncio.sleep(0.1)
        worker.credit(0)
        ack = await worker.heartbeat(item.lease)  # it would fail on a confirmation before it
        assert list(ack.lost) == [item.lease]
        node.engine.open.set()


@virtual
async def test_a_hello_that_its_worker_has_given_up_on_releases_nothing() -> None:
    async with Node() as node:
        worker, (lease,) = await assigned(node)
        await worker.heartbeat(lease)
        delayed = node.worker()  # sent before the assignment, on a connection that stalled
        delayed.send(hello=delayed.hello)
        await delayed.next("welcome")
        await asyncio.sleep(1)
        assert node.run(lease.run).state is RunState.LEASED


@pytest.mark.parametrize(("forgotten", "used"), [(0, 1), (-1, 0)])
@virtual
async def test_a_lease_that_its_worker_may_have_started_and_forgotten_counts(
    forgotten, used
) -> None:
    async with Node() as node:
        worker, (lease,) = await assigned(node)
        await worker.heartbeat(lease)
        await worker.close()
        again = node.worker()
        again.hello.forgotten_token = lease.fencing_token + forgotten
        await again.greet(credit=0)
        await until(lambda: node.run(lease.run).state is not RunState.LEASED)
        assert node.run(lease.run).attempt_count == used


@virtual
async def test_a_confirmed_attempt_still_counts_after_the_state_is_sent_to_the_loop_again() -> None:
    async with Node() as node:
        worker, (lease,) = await assigned(node)
        worker.credit(0)
        await worker.next("confirmed")
        await node.replica._resend_state(node.leases._on_changes)
        await worker.close()
        await until(lambda: node.run(lease.run).state is not RunState.LEASED)
        assert node.run(lease.run).attempt_count == 1


async def race(node: Node, edit, payload: bytes | None = None) -> str:
    """An edit is in the log, but not applied, when a trigger is granted ahead."""
    node.engine.open.clear()
    editing = asyncio.ensure_future(edit)
    await asyncio.sleep(0.01)
    trigger = c.TriggerJob(c.RequestKey("same", b"digest"), JOB, payload)
    triggering = asyncio.ensure_future(node.dispatcher.execute_many([trigger]))
    await asyncio.sleep(0.01)
    node.engine.open.set()
    await asyncio.gather(editing, triggering)
    return f"{JOB}/manual-same"


@virtual
async def test_a_run_that_races_an_edit_executes_the_definition_of_its_record() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        await node.create(payload=b"old")
        await race(node, node.update(payload=b"new", retry=RetryPolicy(max_attempts=7)))
        (item,) = await worker.take()
        assert (item.payload, item.max_attempts) == (b"new", 7)


@pytest.mark.parametrize("change", [{"queue": "other"}, {"handler": "other"}])
@virtual
async def test_a_run_that_races_an_edit_goes_only_to_a_worker_that_serves_it(change) -> None:
    async with Node() as node:
        old = node.worker()
        await old.greet()
        await node.create(payload=b"old")
        run = await race(node, node.update(payload=b"secret", **change))
        new = node.worker(worker_id="w2", **{f"{key}s": [name] for key, name in change.items()})
        await new.greet()
        (item,) = await new.take()
        assert (item.lease.run, item.lease.attempt, item.payload) == (run, 1, b"secret")
        assert old.silent()


@virtual
async def test_a_refused_trigger_does_not_lend_its_payload_to_the_run_of_the_same_name() -> None:
    async with Node() as node:
        worker = node.worker()
        await worker.greet()
        await node.create()
        first = node.propose(c.TriggerJob(c.RequestKey("same", b"other"), JOB, b"accepted"))
        await race(node, first, b"refused")
        (item,) = await worker.take()
        assert item.payload == b"accepted"


@virtual
async def test_an_older_worker_gets_no_confirmation() -> None:
    async with Node() as node:
        await node.create()
        await node.trigger()
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        worker.credit(0)
        assert await worker.succeed(item.lease) == worker_pb2.COMPLETION_OUTCOME_APPLIED
