"""The first seeds of the product simulation. `make chaos SIM=product` plays 2,000."""

import pytest

from tests.product_sim.simulation import play


@pytest.mark.parametrize("seed", range(60))
def test_the_product_does_what_the_manual_promises(seed):
    play(seed)
