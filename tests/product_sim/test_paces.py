"""Plays seeds in which the workers are paced as in a large fleet."""

import pytest

from tests.product_sim import simulation
from tests.product_sim.checks import CHECKS
from tests.scheduler_sim.pacing import paced

INTERVAL_S = 2  # for each of the three workers
RETURNS_WITHIN = 3 * INTERVAL_S + 4


class Simulation(simulation.Simulation):
    """guarantees.md: an idle worker notices a silent leader only at its next heartbeat."""

    _fault_time = -RETURNS_WITHIN

    def inject(self, fault):
        super().inject(fault)
        self._fault_time = self.world.now

    @property
    def is_calm(self):
        return super().is_calm and self.world.now > self._fault_time + RETURNS_WITHIN


@pytest.mark.parametrize("seed", range(40))
def test_users_see_the_same_product_with_paced_workers(seed):
    with paced(interval_s=INTERVAL_S, return_s=0.1):
        Simulation(seed, CHECKS, verbose=False).play()
