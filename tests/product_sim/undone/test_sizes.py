"""A few fixed histories with many rows. One swarm seed in 64 is a new one."""

import pytest

from tests.product_sim.undone import sizes


@pytest.mark.parametrize("seed", range(20))
def test_the_list_keeps_its_rules_on_both_sides_of_each_bound(seed):
    assert sizes.play(seed, scale=sizes.SMALL).owed == {}


def test_other_input_is_no_recovery_after_a_cancelled_repair():
    steps = sizes.cancel_a_repair, sizes.do_other_work
    assert sizes.play(0, scale=sizes.SMALL, steps=steps).owed == {}


@pytest.mark.slow
@pytest.mark.parametrize("failure", sizes.FAILURES)
def test_a_thousand_rows_stay_repairable(failure, monkeypatch):
    monkeypatch.setattr(sizes.Sizes, "around", lambda _, *bounds: max(bounds) + 5)
    steps = failure, sizes.cancel_a_repair, sizes.do_other_work, sizes.dismiss_runs
    assert sizes.play(0, scale=sizes.REAL, steps=steps).owed == {}
