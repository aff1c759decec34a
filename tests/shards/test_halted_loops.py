"""The real leader loops of a source and a target during each phase of a move, on virtual time."""

import asyncio
import contextlib
import logging

import pytest

from tests.support.leader import Node, virtual
from tocsin_node.core import command as c
from tocsin_node.core import transfer
from tocsin_node.core.model import (
    AttemptOutcome,
    ByteLimits,
    FanOut,
    Misfire,
    Need,
    RunState,
    ScopeKind,
)
from tocsin_node.core.movement import Step
from tocsin_node.core.transfer import exporting, installing, purging
from tocsin_node.leader.byte_limits import ByteLimitKeeper
from tocsin_node.leader.hosts import Hosts
from tocsin_node.leader.job_cleaner import JobCleaner
from tocsin_node.leader.needs import Needs
from tocsin_node.leader.parents import Parents
from tocsin_node.leader.pauses_and_deadlines import PauseAndDeadlineLoop
from tocsin_node.leader.resumer import Resumer
from tocsin_node.leader.updates import Updates
from tocsin_node.planning import planner

EPOCH = 5
LONG_S = 50  # every timer below is due by then, and the self-check has made its passes


@pytest.fixture(autouse=True)
def _small_steps_and_no_errors(monkeypatch, caplog):
    monkeypatch.setattr(exporting, "UNIT_ROWS", 2)
    monkeypatch.setattr(installing, "STEP_ROWS", 1)
    monkeypatch.setattr(purging, "STEP_RECORDS", 2)
    yield
    assert not [each for each in caplog.get_records("call") if each.levelno >= logging.ERROR]


@contextlib.asynccontextmanager
async def shard(shard_id):
    async with Node() as node:
        replica = node.replica
        loops = [
            Parents(replica),
            Hosts(replica, node.dispatcher.sessions),
            PauseAndDeadlineLoop(replica, may_plan_zones=lambda: True),
            JobCleaner(replica),
            Updates(replica),
            Needs(replica),
            ByteLimitKeeper(replica),
        ]
        own = node.dispatcher, node.ticker, node.deadlines, node.watchdog
        loops.append(Resumer(replica, [*own, *loops]))
        await node.propose(c.UseSchema(c.SCHEMA))
        await node.propose(c.FoundShard(1, 10) if shard_id else c.AddShard(1, 10))
        for loop in loops:
            loop.start(1)
        try:
            yield node
        finally:
            for loop in loops:
                await loop.stop()


async def fill(node):
    """Gives each loop something that comes due within seconds."""
    await node.create("a/tick", every_s=1, handler="idle")
    needs = (Need("a/tick"),)
    await node.create("a/needs", every_s=1, max_runs=1, needs=needs, needs_timeout_ms=2_000)
    await node.create("a/watched", must_succeed_within_ms=5_000)
    await node.create("a/deadline", handler="idle", start_deadline_ms=5_000)
    await node.create("a/parts", handler="idle", fan_out=FanOut(3))
    await node.create("a/ready")
    job = await node.create("a/paused", every_s=60)
    await asyncio.sleep(1.5)
    now_ms = node.replica.clock.now_ms()
    seen = job.name, job.uid, job.version, job.mark_time_ms
    planned = planner.settle(job, now_ms)
    await node.propose(c.PauseJob(node.request(), *seen, "", *planned, until_ms=now_ms + 5_000))
    await node.trigger("a/deadline")
    await node.trigger("a/parts")
    await node.propose(c.TriggerJob(node.request(), "a/parts", None, delay_ms=5_000))
    done = await node.propose(c.Grant(await node.trigger("a/ready"), "w", "w"))
    await node.propose(c.Complete(done.name, done.last_token, AttemptOutcome.SUCCEEDED, b"output"))
    ready = await node.trigger("a/ready")
    await asyncio.sleep(0.01)
    await node.propose(c.BeginDeparture(EPOCH, ("a",), 1))
    await advance(node, Step.QUIET)
    return ready


async def advance(node, step):
    await node.propose(c.AdvanceDeparture(EPOCH, step, node.state.moves.departure.tries))


async def assert_left_alone(node, seconds=LONG_S):
    count = len(node.engine.arrived)
    node.engine.open.clear()  # a loop that spins would keep virtual time from passing
    await asyncio.sleep(seconds)
    node.engine.open.set()
    assert node.engine.arrived[count:] == []
    assert not any(node.replica.alarms.by_kind(leads=True).values())
    assert not node.replica.listener_errors


async def assert_picked_up(node, worker, ready):
    state, began_ms = node.state, node.replica.clock.now_ms()
    await asyncio.sleep(0.05)
    assert state.jobs["a/tick"].due_time_ms > began_ms
    assert not state.jobs["a/paused"].paused
    assert node.run(ready).state is RunState.LEASED
    await worker.close()
    for name in state.runs_by_job.get("a/deadline", ()):
        assert node.run(name).state is RunState.PENDING  # the halt does not count
    await asyncio.sleep(10)
    assert node.engine.applied(c.Lapse)
    assert node.engine.applied(c.FailUnmet)
    assert "a/watched" in state.alerts.raised


@pytest.mark.parametrize("step", [Step.QUIET, Step.SEALED])
@virtual
async def test_the_source_leaves_a_namespace_alone_until_the_abort(step):
    async with shard(0) as source:
        ready = await fill(source)
        if step is Step.SEALED:
            await advance(source, step)
        worker = source.worker()
        await worker.greet()
        await assert_left_alone(source)
        assert "being moved" in source.dispatcher.explain(source.run(ready))
        await source.propose(c.AbortDeparture(EPOCH, ""))
        await assert_picked_up(source, worker, ready)


@virtual
async def test_a_pause_that_ends_during_a_halt_misses_no_occurrence():
    async with shard(0) as source:
        strict = {"every_s": 60, "misfire": Misfire.SKIP, "misfire_grace_ms": 2_000}
        await source.create("a/plain", **strict)
        job = await source.create("a/paused", **strict)
        now_ms, seen = source.replica.clock.now_ms(), (job.name, job.uid, job.version)
        paused = job.mark_time_ms, "", *planner.settle(job, now_ms)
        until_ms = job.due_time_ms - 1_000
        await source.propose(c.PauseJob(source.request(), *seen, *paused, until_ms=until_ms))
        await source.propose(c.BeginDeparture(EPOCH, ("a",), 1))
        await advance(source, Step.QUIET)
        await asyncio.sleep((job.due_time_ms - now_ms) / 1_000 + 5)
        await source.propose(c.AbortDeparture(EPOCH, ""))
        await asyncio.sleep(0.5)
        for name in "a/plain", "a/paused":
            assert [each.outcome for each in source.state.ledger[name].ranges] == ["RUN"]


@virtual
async def test_other_namespaces_run_on_time_meanwhile():
    async with shard(0) as source:
        await fill(source)
        await advance(source, Step.SEALED)
        await asyncio.sleep(10)
        now_ms = source.replica.clock.now_ms()
        pausing = c.PauseGate(source.request(), ScopeKind.NAMESPACE, "b", True, "", now_ms + 300)
        await source.propose(pausing)
        await source.create("b/job", must_succeed_within_ms=300)
        run, worker = await source.trigger("b/job"), source.worker()
        await worker.greet()
        assert await worker.take_runs(1) == [run]
        await asyncio.sleep(0.2)
        assert source.replica.clock.now_ms() < now_ms + 700
        assert "b/job" in source.state.alerts.raised
        await worker.close()


@virtual
async def test_a_half_installed_or_half_purged_namespace_is_left_alone():
    async with shard(0) as source, shard(1) as target:
        ready = await fill(source)
        await advance(source, Step.SEALED)
        await target.propose(c.SetByteLimits(ByteLimits(outputs=1)))  # the copy exceeds it
        await target.propose(c.BeginArrival(EPOCH, ("a",), 0))
        digest = b""
        for number, piece in enumerate(filter(None, transfer.export(source.state, ("a",)))):
            await target.propose(c.StagePiece(EPOCH, number, piece))
            digest = transfer.chain(digest, piece)
        await target.propose(c.VerifyArrival(EPOCH, digest))
        await advance(source, Step.RELEASED)
        workers = [source.worker(), target.worker()]
        for worker in workers:
            await worker.greet()
        await assert_left_alone(source)
        departure = source.state.moves.departure
        activation = c.ActivateArrival(EPOCH, departure.seal_time_ms, departure.quiet_time_ms)
        while not await target.propose(activation):
            await assert_left_alone(target, 5)
        await assert_picked_up(target, workers[1], ready)
        while source.state.moves.departure.step is not Step.PURGED:
            await advance(source, Step.PURGING)
            await assert_left_alone(source, 5)
        await assert_left_alone(source)
        await workers[0].close()


@virtual
async def test_cancelling_a_parent_stops_its_parts_while_a_move_waits_for_them():
    async with shard(0) as source:
        await source.create("a/parts", fan_out=FanOut(2))
        parent, worker = await source.trigger("a/parts"), source.worker()
        worker.hello.features.append("fan-out")
        await worker.greet()
        parts = await worker.take_runs(2)
        await source.propose(c.BeginDeparture(EPOCH, ("a",), 1))
        await advance(source, Step.QUIET)
        await source.propose(c.CancelRuns(source.request(), (parent,), "cancelled by request"))
        await asyncio.sleep(0.5)
        assert [source.run(part).cancel_requested for part in parts] == [True, True]
        await worker.close()
