"""Moves during an upgrade, in which each shard switches to the new schema at its own time."""

import asyncio
from unittest import mock

import pytest

from tests.shards.move_sim import cluster
from tests.shards.move_sim.simulation import play
from tests.shards.test_move_driver import at_step, begin, phase
from tocsin_node.core import command as c
from tocsin_node.core.movement import MoveState
from tocsin_node.core.sharding import Phase

SOURCE, TARGET = 1, 2
STEPS = ("BeginArrival", "StagePiece", "VerifyArrival", "source: released", "ActivateArrival")


def play_from_schema_6(script):
    """Returns the simulation and its only move."""
    with mock.patch.object(cluster, "FOUNDING_SCHEMA", 6):
        sim = play(0, script=script)
    (move,) = sim.groups[0].state.moves.history.values()
    return sim, move


def upgrade(sim, shard):
    sim.groups[shard].propose(c.UseSchema(7))


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(("first", "second"), [(SOURCE, TARGET), (TARGET, SOURCE)])
def test_a_move_ends_if_its_shards_switch_some_seconds_apart(step, first, second):
    async def script(sim):
        def switch():
            upgrade(sim, first)
            sim.later(sim.lasting(5), upgrade, sim, second)

        at_step(sim, step, switch)
        epoch = await begin(sim, with_jobs=True)
        await sim.until(lambda: sim.groups[0].state.moves.history[epoch].end_time_ms, "the end")

    sim, move = play_from_schema_6(script)
    assert (move.state, move.message) == (MoveState.MOVED, "")
    assert [sim.groups[shard].state.schema for shard in (SOURCE, TARGET)] == [7, 7]


@pytest.mark.parametrize("upgraded", [SOURCE, TARGET])
def test_a_move_is_aborted_if_one_shard_stays_behind(upgraded):
    async def script(sim):
        await asyncio.sleep(0.1)
        upgrade(sim, upgraded)
        await begin(sim, with_jobs=True)

    sim, move = play_from_schema_6(script)
    assert move.state is MoveState.FAILED
    assert "finish the upgrade" in move.message
    assert (phase(sim, SOURCE), phase(sim, TARGET)) == (Phase.ACTIVE, Phase.ABORTED)
