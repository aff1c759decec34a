"""A few fixed histories of the five rules. `make chaos SIM=rules` searches new ones."""

import pytest

from tests.product_sim.rules import races
from tests.product_sim.rules.seeds import play

FAILED_ONCE = 11, 49, 70, 118, 149, 160, 193, 1036, 10151, 20404, 30273, 40157


@pytest.mark.parametrize("seed", [*range(10), *FAILED_ONCE])
def test_a_history_keeps_the_five_rules(seed):
    play(seed)


@pytest.mark.parametrize("seed", range(8))
def test_no_time_is_lost_to_an_edit_or_a_change_of_leader(seed):
    assert races.play(seed).keys


@pytest.mark.slow
@pytest.mark.parametrize("seed", [23, 24, 25, 26, 27, 28])
def test_work_that_follows_from_a_run_keeps_the_five_rules(seed):
    sim = play(seed)
    assert any(call.upstream_run for call in sim.history.starts)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [13, 19, 45, 51])
def test_a_rate_holds_and_delays_no_other_work(seed):
    assert play(seed).history.starts
