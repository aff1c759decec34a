"""The benchmark of a company's midnight, with a few teams."""

import json
import subprocess
import sys

import pytest

from bench.fleet.company import ROOT
from bench.fleet.outcomes import WRONG

pytestmark = pytest.mark.slow

JOBS = 2_000


def midnight(*options: str) -> list[dict]:
    sizes = [f"--jobs={JOBS}", "--teams=20", "--workers=20", "--store-rate=500"]
    command = [sys.executable, "-m", "bench.midnight", *sizes, *options]
    return [json.loads(line) for line in subprocess.check_output(command, cwd=ROOT).splitlines()]


def test_slow_attempts_outlast_a_killed_leader():
    *_, found = midnight("--handlers=0.2-0.4s", "--kill=1")

    assert found["started"] == JOBS
    assert found["lost"] == found["failed"] == found["early"] == 0
    assert found["elections"] >= 1
    assert found["herd_s"] <= found["archived_s"]
    assert 0 < found["leader_cpu_us_per_run"] < found["all_cpu_us_per_run"]


def test_each_shard_reports_the_cpu_of_its_processes():
    *shards, _, found = midnight("--shards=2")

    assert not any(found[name] for name in WRONG)
    assert len({shard["leader"] for shard in shards}) == 2
    for shard in shards:
        assert shard["share_of_runs"] == pytest.approx(0.5, abs=0.1)
        for process in "leader", "follower", "archive":
            assert shard[f"{process}_us_per_run"] > 0
