"""The driver of moves on virtual time: fixed histories, and the first random ones.

`make chaos SIM=shards` plays 2,000 seeds.
"""

import asyncio

import pytest

from tests.shards.move_sim.simulation import play
from tocsin_node.core import command as c
from tocsin_node.core.movement import MoveState, Step
from tocsin_node.core.sharding import Phase
from tocsin_node.shards.moving import driver


@pytest.mark.parametrize("seed", range(30))
def test_random_histories_keep_one_owner_and_end(seed):
    play(seed)


def scripted(script):
    def test():
        play(0, script=script)

    return test


async def begin(sim, *, force=False, is_busy=False, with_jobs=False):
    """Moves the namespace `x` from shard 1 to shard 2. Its run, if busy, never ends by itself."""
    home, source, _ = sim.groups
    await asyncio.sleep(0.1)
    sim.is_faulty = False
    for group in sim.groups:
        group.skew_ms = max(each.skew_ms for each in sim.groups)
    placement = (await home.propose(c.PlaceNamespace("x", 1))).value
    await source.propose(c.AdoptNamespace("x", placement.epoch))
    if is_busy:
        sim.workload.stuck_namespace = "x"
    if is_busy or with_jobs:
        sim.workload.create(source, "x", may_tie=False)
        await sim.until(lambda: any(n.startswith("x/") for n in source.state.leases), "a grant")
    return (await home.propose(c.BeginMove(("x",), 1, 2, force))).value


def cut(sim, one, other, seconds):
    until = sim.loop.now + sim.lasting(seconds)
    sim.network.cut_until[one, other] = sim.network.cut_until[other, one] = until


def at_step(sim, wanted, action):
    def once(step):
        if step == wanted:
            sim.on_step = lambda step: None
            action()

    sim.on_step = once


def phase(sim, shard):
    return sim.groups[shard].state.sharding.ownership["x"].phase


async def outcome(sim, epoch):
    def move():
        return sim.groups[0].state.moves.history[epoch]

    await sim.until(lambda: move().state is not MoveState.RUNNING, "an outcome")
    return move()


def halted_s(sim, shard):
    return [(end - start) / 1_000 for start, end in sim.groups[shard].state.transfers.halts["x"]]


@scripted
async def test_a_move_is_aborted_if_its_source_loses_the_time_before_the_seal(sim):
    source = sim.groups[1]
    epoch = await begin(sim, is_busy=True)
    await source.propose(c.UseSchema(c.SCHEMA))
    await source.propose(c.BeginTerm(source.state.term, "n1", source.state.limits, "none"))
    move = await outcome(sim, epoch)
    assert move.state is MoveState.FAILED
    assert move.message == "the cluster time of shard 1 is not known"
    await source.propose(c.ClockBase("majority", agreed_time_ms=source.state.time_ms))
    sim.workload.stuck_namespace = ""


@scripted
async def test_the_steps_of_an_idle_move_wait_for_no_timer(sim):
    assert (await outcome(sim, await begin(sim))).state is MoveState.MOVED
    (seconds,) = halted_s(sim, 2)
    assert seconds < 0.5


@scripted
async def test_a_move_fails_after_three_tries_and_names_the_runs(sim):
    move = await outcome(sim, await begin(sim, is_busy=True))
    (run,) = [name for name in sim.groups[1].state.leases if name.startswith("x/")][:1]
    assert move.state is MoveState.FAILED
    assert run in move.message
    assert "--force" in move.message
    assert halted_s(sim, 1) == pytest.approx([10, 10, 10], abs=0.2)
    sim.workload.stuck_namespace = ""


@scripted
async def test_an_old_lease_is_awaited_without_halting_the_namespace(sim):
    driver.PATIENCE_MS = 600_000  # `play` restores it
    epoch = await begin(sim, is_busy=True)
    await asyncio.sleep(100)
    assert halted_s(sim, 1) == pytest.approx([10], abs=0.2)  # while the lease was young
    sim.workload.stuck_namespace = ""
    assert (await outcome(sim, epoch)).state is MoveState.MOVED


@scripted
async def test_force_ends_attempts_as_a_drain_does(sim):
    assert (await outcome(sim, await begin(sim, is_busy=True, force=True))).state is MoveState.MOVED
    runs = [run for run in sim.groups[2].state.runs.values() if run.name.startswith("x/")]
    assert runs[0].attempts[0].error_kind == "draining"
    sim.workload.stuck_namespace = ""


@scripted
async def test_an_unreachable_target_fails_the_move_before_any_run_is_delayed(sim):
    cut(sim, 1, 2, 60)
    move = await outcome(sim, await begin(sim))
    assert "no progress for 30 s: shard 2" in move.message
    assert "x" not in sim.groups[1].state.transfers.halts


@scripted
async def test_a_stalled_copy_is_aborted_after_30_s_even_if_the_leader_keeps_changing(sim):
    at_step(sim, "StagePiece", lambda: cut(sim, 1, 2, 100))
    epoch = await begin(sim)
    for _ in range(5):
        await asyncio.sleep(8)
        sim.groups[1].depose(down_s=0.1)
    assert (await outcome(sim, epoch)).state is MoveState.FAILED
    (seconds,) = halted_s(sim, 1)
    assert 30 <= seconds < 36


@scripted
async def test_after_the_release_neither_side_acts_on_a_timeout(sim):
    at_step(sim, "source: released", lambda: cut(sim, 1, 2, 120))
    epoch = await begin(sim)
    await asyncio.sleep(110)
    assert (phase(sim, 1), phase(sim, 2)) == (Phase.RELEASED, Phase.RECEIVING)
    assert (await outcome(sim, epoch)).state is MoveState.MOVED


@scripted
async def test_a_started_move_activates_and_purges_without_home(sim):
    at_step(sim, "source: quiet", lambda: cut(sim, 0, 1, 20))
    await begin(sim)
    await asyncio.sleep(10)
    assert phase(sim, 2) is Phase.ACTIVE
    assert sim.groups[1].state.moves.departure.step is Step.PURGED


@scripted
async def test_a_move_aborts_if_the_source_time_jumps_ahead_of_the_target(sim):
    source = sim.groups[1]

    def jump():
        source.skew_ms += 100_000

    at_step(sim, "source: sealed", jump)
    move = await outcome(sim, await begin(sim))
    assert move.state is MoveState.FAILED
    assert "cluster time of shard 2 is" in move.message
    assert phase(sim, 1) is Phase.ACTIVE


@scripted
async def test_a_move_can_be_aborted_while_it_waits_for_the_time_of_the_target(sim):
    source = sim.groups[1]

    def jump():
        source.skew_ms += 20_000

    at_step(sim, "source: sealed", jump)
    epoch = await begin(sim)
    await asyncio.sleep(5)
    await source.propose(c.AbortDeparture(epoch, "aborted by request", by_request=True))
    assert (await outcome(sim, epoch)).state is MoveState.ABORTED
