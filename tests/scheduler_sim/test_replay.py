"""A seed determines the whole history."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.scheduler_sim.simulation import play

TRACES = """
import sys
from tests.{module} import play
traces = {{seed: play(int(seed)).trace for seed in sys.argv[1:]}}
for seed in sorted(traces):
    print(*traces[seed], sep="\\n")
"""


def _traces(module, seeds, hash_seed):
    return subprocess.run(
        [sys.executable, "-c", TRACES.format(module=module), *map(str, seeds)],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=300,
    ).stdout.splitlines()


@pytest.mark.parametrize(
    ("module", "seeds"),
    [
        ("scheduler_sim.simulation", [0, 1, 134, 283]),
        # In the last two, several runs wait for the same need.
        ("product_sim.simulation", [0, 1, 134, 283]),
        # In 6, workers with different queues hear of waiting runs at the same time.
        ("product_sim.sharded.seeds", [0, 1, 6, 10]),
        ("product_sim.long.simulation", [0, 1]),
        pytest.param("scheduler_sim.simulation", range(2, 10), marks=pytest.mark.repeats),
        pytest.param("product_sim.simulation", range(2, 10), marks=pytest.mark.repeats),
    ],
)
def test_a_seed_replays_exactly_in_another_process_and_after_other_seeds(module, seeds):
    first = _traces(module, seeds, "1")
    assert any(" starts " in line for line in first)
    assert _traces(module, reversed(seeds), "2") == first


def test_a_seed_replays_exactly_wherever_its_objects_are_in_memory():
    seed = 268  # three drain calls wait for the same worker
    first, kept = play(seed, checks=()).trace, []
    for count in range(1, 13):
        kept += [asyncio.Event() for _ in range(3 * count)]  # moves the next events
        assert play(seed, checks=()).trace == first
