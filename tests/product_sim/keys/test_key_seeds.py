"""A few fixed seeds of limits and order. `make chaos SIM=swarm` searches new ones."""

import pytest

from tests.product_sim.keys.simulation import play


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_each_key_keeps_its_limit_and_order(seed):
    assert play(seed).history.starts


def test_a_stuck_key_is_reported_once_although_its_retry_waits_for_the_only_slot():
    assert play(12381).history.starts
