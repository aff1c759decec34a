"""Random histories in which handlers snooze, and users list timers by due time."""

import pytest

from tests.product_sim import snoozes


@pytest.mark.parametrize("seed", range(40))
def test_snoozes_and_lists_follow_the_manual(seed):
    snoozes.play(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_they_do_while_shards_change(seed):
    snoozes.play(seed, sharded=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_runs_snooze_through_a_long_history(seed):
    assert snoozes.play_long(seed).woken_count


@pytest.mark.slow
@pytest.mark.parametrize("sharded", [False, True])
def test_a_recovery_keeps_snoozes_and_the_order_of_timers(sharded):
    assert sum(snoozes.play_restored(seed, sharded=sharded).restored_count for seed in range(6))
