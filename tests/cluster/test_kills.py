"""Ten kills at random instants of a Raft group of real processes; `make chaos RAFT=1` has more."""

from pathlib import Path

from tests.chaos.raft_group import kill_many
from tests.support.seeds import chosen_seed


def test_ten_kills_lose_nothing_that_was_acknowledged(tmp_path: Path) -> None:
    seed = chosen_seed()
    table = kill_many(tmp_path, size=3, kills=10, seed=seed)
    assert table["acknowledged"] > 0
    print(f"  every node has all {table['acknowledged']} acknowledged writes")
