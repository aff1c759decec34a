"""A few fixed seeds of limits and order. `make chaos SIM=swarm` searches new ones."""

import pytest

from tests.product_sim.keys import backlogs
from tests.product_sim.keys.simulation import play


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_each_key_keeps_its_limit_and_order(seed):
    assert play(seed).history.starts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("episode", backlogs.EPISODES)
def test_a_backlog_keeps_its_order(episode, seed):
    assert play(seed, episode=episode).backlog.done


def test_a_stuck_key_is_reported_once_although_its_retry_waits_for_the_only_slot():
    assert play(12381).history.starts
