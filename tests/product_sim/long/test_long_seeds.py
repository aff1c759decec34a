"""The first histories of 400 days. `make chaos SIM=long` plays 300."""

from collections import Counter

import pytest

from tests.product_sim.long.simulation import play
from tests.support.bounds import never_crossed, report

SEEDS = 6
SEEDS_MAX = 40  # it goes on while a bound has not been crossed


@pytest.mark.slow
def test_the_answers_stay_right_beyond_every_bound():
    crossed = Counter()
    for seed in range(SEEDS_MAX):
        print("seed", seed)
        crossed.update(play(seed).crossed)
        if seed + 1 >= SEEDS and not never_crossed(crossed):
            break
    print(report(crossed))
    assert not never_crossed(crossed)
