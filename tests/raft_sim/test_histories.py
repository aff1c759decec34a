"""A fixed set of random histories, each played to its end; `make chaos SIM=raft` plays new ones."""

import os
import subprocess
import sys
import zlib

import pytest

from tests.raft_sim.history import EVENTS_MIN, FAULTS_MIN, Outcome, play
from tests.raft_sim.switches import SWITCHES, broken

SEEDS = range(25)
# A seed that catches each broken rule, tried first: what follows finds another when the code has
# changed so much that it does not any more.
CATCHING = {
    "ack before sync": 0,
    "stale ack counted": 1,
    "matching tail truncated": 0,
    "vote not synced": 0,
    "commit of an older term counted": 2,
    "snapshot replacing a newer journal": 0,
    "ReadIndex without a round": 2,
    "rollback not detected": 2,
}
CATCHING_SEEDS = 200


@pytest.mark.parametrize("seed", SEEDS)
def test_a_history_breaks_no_promise(seed):
    outcome = play(seed)
    assert outcome.violations == [], f"seed {seed}"
    assert outcome.events >= EVENTS_MIN
    assert outcome.faults >= FAULTS_MIN
    assert outcome.leaders > 1


@pytest.mark.parametrize("rule", SWITCHES)
def test_a_broken_rule_is_caught(rule):
    with broken(rule):
        for seed in (CATCHING[rule], *range(CATCHING_SEEDS)):
            outcome = play(seed)
            if outcome.violations:
                print(f"{rule}: seed {seed}: {outcome.violations[0]}")
                return
    pytest.fail(f"{CATCHING_SEEDS} seeds did not notice: {rule}")


def test_an_acknowledgement_before_its_sync_is_seen_when_it_leaves():
    with broken("ack before sync"):
        violations = [violation for seed in range(5) for violation in play(seed).violations]
    assert [violation for violation in violations if "before its disk has it" in violation]


def fingerprint(outcome: Outcome) -> int:
    return zlib.crc32(repr((outcome.trace, outcome.acked, outcome.events)).encode())


@pytest.mark.slow
def test_a_seed_is_one_history():
    """In another process, whose strings hash otherwise, too."""
    program = (
        "from tests.raft_sim.history import play\n"
        "from tests.raft_sim.test_histories import fingerprint\n"
        "print(*(fingerprint(play(seed)) for seed in (1, 2)))\n"
    )
    prints = {
        subprocess.run(
            [sys.executable, "-c", program],
            env=os.environ | {"PYTHONHASHSEED": salt, "PYTHONPATH": os.getcwd()},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for salt in ("1", "2")
    }
    here = " ".join(str(fingerprint(play(seed))) for seed in (1, 2))
    assert prints == {here + "\n"}
