"""The benchmark of the top of the hour, with a few teams."""

import json
import subprocess
import sys

import pytest

from bench.fleet.company import ROOT

pytestmark = pytest.mark.slow


def test_every_run_starts_and_its_log_is_read_back():
    command = [sys.executable, "-m", "bench.hour", "--teams=10", "--json"]
    found = json.loads(subprocess.check_output(command, cwd=ROOT))

    assert (found["hour"]["started"], found["hour"]["logs"]) == (10, 10)
    for part in "hour", "floor":
        assert 0 <= found[part]["median_s"] <= found[part]["worst_s"]
