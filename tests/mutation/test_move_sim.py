"""The simulation of moves finds planted bugs with random seeds alone, each by the right check."""

from unittest import mock

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.shards.move_sim import cluster, faults
from tests.shards.move_sim.simulation import Violation, play
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.moving import arrivals, departures
from tocsin_node.core.rules.sharding import placement
from tocsin_node.core.transfer import installing
from tocsin_node.shards.moving.driver import Driver

SEEDS_MAX = 500


async def _with_late_announcements(sim):
    """Random moves in which every announcement is also repeated later. That is otherwise rare."""

    def on_step(step):
        if step == "BeginDeparture" and sim.is_faulty:
            faults.repeat(sim, 0, None)

    sim.on_step = on_step
    await sim.random_moves()


def _by(*checks, schema=SCHEMA, script=None):
    def play_seed(seed):
        try:
            with mock.patch.object(cluster, "FOUNDING_SCHEMA", schema):
                play(seed, script=script)
        except Violation as violation:
            if not any(check in str(violation) for check in checks):
                raise RuntimeError("the mutant failed for another reason") from violation
            print(violation)
            raise

    return seeds(play_seed, SEEDS_MAX)


MUTATIONS = (
    Mutation(
        "the source aborts after the release",
        departures.abort,
        "departure.step not in ABORTABLE",
        "departure.step not in (*ABORTABLE, Step.RELEASED)",
        noticed_by=_by("one owner", "every job fires again"),
    ),
    Mutation(
        "a late adoption takes back a released namespace",
        placement.adopt_namespace,
        "namespace in sharding.ownership",
        "sharding.owns(namespace)",
        noticed_by=_by("one owner"),
    ),
    Mutation(
        "a late announcement starts an old move again",
        departures.begin,
        "last.epoch >= command.epoch",
        "last.epoch == command.epoch",
        noticed_by=_by(
            "every move ends",
            "every job fires again",
            "one decision",
            "one owner",
            "no leftovers",
            script=_with_late_announcements,
        ),
    ),
    Mutation(
        "the target keeps its own log index",
        installing.install_step,
        "state.index <= manifest.index",
        "False",
        noticed_by=_by("numbers rise", "a restarted replica"),
    ),
    Mutation(
        "the target does not wait for the time of the seal",
        arrivals.activate,
        "state.time_ms <= command.seal_time_ms",
        "False",
        noticed_by=_by("time rises", schema=6),  # from schema 7, the source waits too
    ),
    Mutation(
        "a sealed namespace keeps running",
        departures.advance,
        "_set_phase(state, departure, Phase.SEALED)",
        "_set_phase(state, departure, Phase.ACTIVE)",
        noticed_by=_by("one outcome", "nothing is lost", "every run ends", "numbers rise", "time"),
    ),
    Mutation(
        "an aborted move is not discarded",
        Driver._discard,
        "await self._site.execute(departure.target, command)",
        "pass",
        noticed_by=_by("no leftovers"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_simulation_of_moves_finds(mutation, caplog):
    assert_caught(mutation, caplog)
