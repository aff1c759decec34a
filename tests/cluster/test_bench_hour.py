"""The benchmark of the top of the hour, with a few teams."""

import json
import subprocess
import sys
from argparse import ArgumentTypeError

import pytest

from bench.fleet.cases import parse_case
from bench.fleet.company import ROOT

pytestmark = pytest.mark.slow


def test_every_run_starts_and_its_log_is_read_back():
    command = [sys.executable, "-m", "bench.hour", "--teams=10", "--idle=1", "--json"]
    found = json.loads(subprocess.check_output(command, cwd=ROOT))

    assert (found["hour"]["started"], found["hour"]["logs"]) == (10, 10)
    for part in "hour", "floor":
        assert 0 <= found[part]["median_s"] <= found[part]["worst_s"]


def test_a_case_that_follows_a_failover_counts_only_its_own_runs():
    cases = ["kill@-2", "2s"]
    options = ["--teams=4", "--idle=1", "--no-floor", "--json"]
    command = [sys.executable, "-m", "bench.hour", *cases, *options]
    found = json.loads(subprocess.check_output(command, cwd=ROOT))

    for case in cases:
        assert (found[case]["started"], found[case]["logs"]) == (4, 4)
        assert found[case]["heartbeats_per_run"] > 0
        assert 0 < found[case]["leader_cpu_s"] < found[case]["nodes_cpu_s"]
    assert found["kill@-2"]["elections"] >= 1
    assert found["kill@-2"]["reconnects"] >= 4
    assert found["2s"]["done_s"] >= 2


@pytest.mark.parametrize("text", ["", "kill", "kill@-6", "10-1s", "31s", "5s,slow"])
def test_a_bad_case_is_refused(text):
    with pytest.raises(ArgumentTypeError):
        parse_case(text)
