"""Random histories in which users also set, read and cancel timers by key."""

import pytest

from tests.product_sim import simulation
from tests.product_sim.actions import timers


def with_timers(sim):
    sim.actions = [*sim.actions, *timers.ACTIONS]
    sim.random_steps()


@pytest.mark.parametrize("seed", range(60))
def test_keys_behave_like_a_dictionary(seed):
    simulation.play(seed, script=with_timers)


@pytest.mark.slow
def test_the_histories_reach_every_fate_of_a_timer():
    unseen = {"replaced", "late", "superseded", "cancelled", "evicted"}
    for seed in range(20):
        if unseen:
            unseen -= set(+simulation.play(seed, script=with_timers).timer_counts)
    assert not unseen
