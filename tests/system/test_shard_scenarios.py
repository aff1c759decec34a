"""The scenarios with shards. `make chaos` runs them in full, with their time limits.

Each runs a dozen processes, which would starve any test beside it.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.support.seeds import chosen_seed
from tocsin_node.verify import shard_scenarios
from tocsin_node.verify.drill import Scenario
from tocsin_node.verify.history import Bounds

UNTIMED = Bounds(done_ms=600_000)


async def _passes(scenario: Scenario, folder: Path) -> None:
    seed = chosen_seed()
    assert scenario.drill is not None
    held = await scenario.drill(replace(scenario, bounds=UNTIMED), seed, folder, print).run()
    assert held.verdict.broken == []
    assert held.history.shard_replicas.keys() == {1, 2}
    assert held.verdict.counted["occurrences"] >= 60


async def test_a_cluster_grows_and_moves_every_namespace_under_leader_kills(tmp_path: Path) -> None:
    await _passes(shard_scenarios.SHARDS, tmp_path)


async def test_other_shards_keep_running_while_one_or_home_is_frozen(tmp_path: Path) -> None:
    briefly = partial(shard_scenarios.freeze_shards, for_s=4, gap_max_ms=None)
    await _passes(replace(shard_scenarios.FROZEN_SHARD, script=briefly), tmp_path)
