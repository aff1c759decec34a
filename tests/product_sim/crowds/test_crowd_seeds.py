"""A few fixed seeds of a crowd. `make chaos SIM=swarm` searches new ones."""

import pytest

from tests.product_sim.crowds.simulation import play


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_both_twins_do_a_crowds_work_on_time(seed):
    play(seed)
