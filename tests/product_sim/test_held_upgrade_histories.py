"""Random histories that begin with the schema held, and in which an admin finalizes the upgrade."""

from dataclasses import replace

import pytest

from tests.product_sim import simulation
from tests.product_sim.checks.requests import Refusals
from tocsin_node.core.command import SCHEMA


class RefusalsWhileHeld(Refusals):
    def answered(self, request):
        if request.error is None or "held_by" not in request.error.metadata:
            super().answered(request)


CHECKS = [RefusalsWhileHeld if each is Refusals else each for each in simulation.CHECKS]


async def finalize(sim, _):
    await sim.users["admin"].client.finalize_upgrade()


def with_finalizing(sim):
    assert sim.cluster.leader.group.replica.state.schema == SCHEMA - 1
    # The checks describe the new rules, so the old ones get only the first steps.
    sim.world.after(sim.rng.uniform(0, 3), sim.act, finalize, None)
    sim.random_steps()

    def is_final():
        return sim.cluster.leader and sim.cluster.leader.group.replica.state.schema == SCHEMA

    for _ in range(30):  # The call is refused while a node is down.
        if not is_final():
            sim.do(finalize)
            sim.run_for(1)
    assert is_final()


@pytest.mark.parametrize("seed", range(30))
def test_work_continues_while_an_upgrade_is_finalized(seed):
    sim = simulation.Simulation(seed, CHECKS, verbose=False)
    sim.config = replace(sim.config, held_schema=SCHEMA - 1)
    sim.play(with_finalizing)
