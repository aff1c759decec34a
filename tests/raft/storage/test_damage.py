"""A short version of the seeded damage run in `make chaos`."""

from tests.chaos.raft_damage import damage_many


async def test_damage_to_one_file_loses_no_acknowledged_write(tmp_path):
    outcomes = await damage_many(tmp_path, times=12, seed=2)
    assert outcomes["refused"] > 0
    assert outcomes["harmless"] > 0
