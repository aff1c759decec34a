"""The first seeds of the product simulation. `make chaos SIM=product` plays 2,000."""

import pytest

from tests.product_sim.simulation import play


@pytest.mark.parametrize("seed", range(60))
def test_the_product_does_what_the_manual_promises(seed):
    play(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "number",
    [1242, 1406, 1640],
    ids=["100 held runs", "a time after an override", "a retried covering child"],
)
def test_the_checks_accept_rare_histories(number):
    play(number)
