"""A seed determines the whole history."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TRACES = """
import sys
from tests.{package}.simulation import play
traces = {{seed: play(int(seed), checks=()).trace for seed in sys.argv[1:]}}
for seed in sorted(traces):
    print(*traces[seed], sep="\\n")
"""


def _traces(package, seeds, hash_seed):
    return subprocess.run(
        [sys.executable, "-c", TRACES.format(package=package), *map(str, seeds)],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=300,
    ).stdout.splitlines()


@pytest.mark.parametrize("package", ["scheduler_sim", "product_sim"])
def test_a_seed_replays_exactly_in_another_process_and_after_other_seeds(package):
    seeds = [*range(10), 134, 283]  # in the last two, several runs wait for the same need
    first = _traces(package, seeds, "1")
    assert any(" starts " in line for line in first)
    assert _traces(package, reversed(seeds), "2") == first
