"""The obvious code loses and repeats nothing, and release 0.9.0 did."""

import pytest

from tests.product_sim.swarm import careless
from tests.support.released import V0_9, extract, python

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [0, 1])
def test_both_teams_do_all_work_once(seed):
    careless.play(seed)


def test_the_twin_fails_with_the_defaults_of_0_9_0(tmp_path):
    with pytest.raises(AssertionError, match=r"seed 1: careless"):
        python(extract(tmp_path, V0_9.commit), careless.__file__, "1")
