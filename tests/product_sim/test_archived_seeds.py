"""Each node's archive, after random histories; see archived.py."""

import pytest

from tests.product_sim import archived

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(40))
def test_archives_are_whole_after_kills_snapshots_lost_files_and_moves(seed):
    assert archived.play_sharded(seed)["definitions"]


def test_history_that_is_erased_just_before_a_move_leaves_the_archives():
    assert archived.play_sharded(16)["definitions"]


def test_the_archives_wait_in_some_seeds():
    assert archived.play_sharded(1)["postponed"]


@pytest.mark.parametrize("history", [0, 1], ids=["90 days", "everything"])
def test_archives_report_what_they_lack_after_a_year_with_restores(history):
    assert archived.play_long(history)["runs"]
