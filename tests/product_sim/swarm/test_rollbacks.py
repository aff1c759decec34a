"""Only the pause of a namespace waives checks or drops checkpoints, and the plan counts those."""

import pytest

from tests.product_sim.swarm.rollbacks import play


@pytest.mark.parametrize("seed", range(60))
def test_a_deploy_during_a_pause_does_what_it_says(seed):
    play(seed)
