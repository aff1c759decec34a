"""Histories of 400 days find the faults of release 0.4.0 when their fixes are removed.

They use random seeds alone. Each fault names the check and the message that must report it. Its
search starts at a seed that has found it, and goes on if the code has changed that seed's meaning.
"""

import re
from typing import NamedTuple

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.long import checks, test_growth, views
from tests.product_sim.long.simulation import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core import schemas
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.rules.pipelines import reruns
from tocsin_node.planning import after_states, waits
from tocsin_node.planning import backfill as plans

SEEDS_MAX = 60


class Fault(NamedTuple):
    check: type
    message: str
    first_seed: int
    without: tuple = ()  # names in core/schemas.py
    edit: tuple = ()  # for a fix that needs no schema: a function, its text and the replacement


FAULTS = {
    "a repair overlooks evicted after runs": Fault(
        views.Plans,
        "(complete without|wrong with) alpha/load",
        4,
        ("AFTER_RESULTS", "UNDONE_WORK"),  # The list would have those runs too.
        (after_states._add_unknown, "until_ms < span.first_ms", "True"),
    ),
    "a repaired old failure comes back": Fault(
        views.Grid, r"succeeded\)\] are shown as failed", 1, ("LASTING_RESULTS",)
    ),
    "a monthly job's inputs are forgotten": Fault(
        checks.Needs, "invoice.*(no longer known|waits for nothing)", 8, ("KEEPS_NEEDED_TIMES",)
    ),
    "a last result is evicted": Fault(
        views.LastResults, "not None|not listed as failed", 0, ("LAST_RESULTS", "EXTRA_RUNS")
    ),
    "a failed trigger is evicted": Fault(
        checks.NothingLost, "can no longer be retried", 9, ("EXTRA_RUNS",)
    ),
    "a timeout ends before the input is due": Fault(
        checks.Needs,
        "timed out early",
        12,
        edit=(waits._Work.delay, "max(due_ms, self._unfired_due_ms(times.until_ms))", "0"),
    ),
    "a repair times out its own runs": Fault(
        checks.Needs,
        "timed out behind a repair",
        7,
        edit=(waits._Work.delay, ", is_queued)", ", False)"),
    ),
    "a run covers both sides of a restore": Fault(
        checks.NothingLost, "both sides of a restore", 13, ("SPLITS_AT_RESTORE",)
    ),
    "a repair's run covers new times": Fault(
        checks.NothingLost, "took the new", 6, ("RERUNS_COVER_NOTHING", "UNBROKEN_PERIODS")
    ),
    "a repair never ends after many versions": Fault(
        checks.Progress,
        "never ended|idle leader",
        7,
        edit=(plans._within, " or [Span(kept.version, kept.from_ms - 1, kept.to_ms)]", ""),
    ),
}
MUTATIONS = {name: Mutation(name, *fault.edit) for name, fault in FAULTS.items() if fault.edit}


@pytest.mark.parametrize("name", FAULTS)
def test_the_fault_is_found(name, caplog, monkeypatch):
    fault = FAULTS[name]

    def search():
        for seed in range(fault.first_seed, fault.first_seed + SEEDS_MAX):
            try:
                play(seed, checks=[fault.check])
            except Violation as violation:
                print(violation)
                if re.search(fault.message, str(violation)):
                    raise

    for behaviour in fault.without:
        monkeypatch.setattr(schemas, behaviour, SCHEMA + 1)
    if fault.edit:
        assert_caught(MUTATIONS[name], caplog, default=search, failures=Violation)
    else:
        with pytest.raises(Violation):
            search()


def test_a_leak_is_found(monkeypatch):
    monkeypatch.setattr(reruns, "_drop_old", lambda *_: None)
    with pytest.raises(AssertionError, match=r"'state.reruns': .*'section reruns': "):
        test_growth.test_the_state_stops_growing()
