"""The demonstration holds: a crontab survives a killed leader and a frozen worker."""

import json
import re
import subprocess
import sys

from tests.docs.pages import ROOT, blocks
from tocsin_node.demo.audit import Verdict
from tocsin_node.demo.summary import summary

COUNTS = (
    "occurrences_due",
    "runs_succeeded",
    "coalesced",
    "lost",
    "duplicate_completions",
    "duplicate_effects",
    "stale_refused",
)


def wording(text):
    """The lines of a text, without their numbers and the words that agree with a number."""
    varying = r"[\d.]*\d( was| were| retry| retries| stale reports?)?"
    return [re.sub(varying, "N", line).strip() for line in text.splitlines()]


def test_the_demo_ends_with_an_audit_that_holds() -> None:
    told = subprocess.run(
        [sys.executable, "-m", "tocsin", "demo"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert told.returncode == 0, told.stderr
    print(told.stderr, told.stdout, sep="")
    (line,) = told.stdout.splitlines()
    figures = json.loads(line)
    assert list(figures) == [*COUNTS, "leader_killed", "worker_frozen", "failover_s", "ok"]
    assert figures["occurrences_due"] >= 60
    assert figures["runs_succeeded"] + figures["coalesced"] == figures["occurrences_due"]
    assert figures["coalesced"] > 0
    assert figures["lost"] == 0
    assert figures["duplicate_completions"] == 0
    assert figures["stale_refused"] >= 1
    assert figures["leader_killed"] is True
    assert figures["failover_s"] > 0

    sentences = summary(Verdict(**{key: figures[key] for key in COUNTS}), figures["failover_s"])
    ending = told.stderr.partition("\nSummary\n")[2]
    assert ending.startswith("".join(f"  {each}\n" for each in sentences) + "\naudit passed")
    (shown,) = [each.text for each in blocks("README.md") if "scheduled times," in each.text]
    assert set(wording(shown)) - set(wording(told.stderr)) <= {"…"}
