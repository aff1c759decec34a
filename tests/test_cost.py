"""The counter and the budgets of `make cost`."""

import pytest

from bench.cost import budget
from bench.cost.counting import counting


def step():
    return None


def test_calls_and_bytecodes_are_counted_per_run():
    with counting(runs=2, bytecodes=True) as counts:
        for _ in range(6):
            step()
    assert counts["calls"][f"{__name__}:step"] == 3
    assert counts["bytecodes"][f"{__name__}:step"] == 6  # load None, and return it


@pytest.mark.parametrize("unit", ["calls", "bytecodes"])
def test_over_two_percent_more_fails_and_names_what_grew(unit):
    before = {"fire": 60, "grant": 39.95, "rare": 0.05}
    budgets = {"herd": budget.condensed({unit: before})}
    assert not list(budget.excesses({"herd": {unit: before | {"new": 1.99}}}, budgets))

    (message,) = budget.excesses({"herd": {unit: before | {"fire": 60.5, "new": 1.6}}}, budgets)
    heading, *grown = message.splitlines()
    assert heading.startswith(f"herd: {unit} per run are 2.1% over the budget")
    assert [line.split() for line in grown] == [["1.60", "new"], ["0.50", "fire"]]


@pytest.mark.parametrize(("scan", "fails"), [(29, False), (31, True)])
def test_no_budget_allows_a_cost_that_grows_with_the_teams(scan, fails):
    counts = {
        "hour": {"calls": {"fire": 90, "scan": 10}},
        "hour-x4": {"calls": {"fire": 90, "scan": scan}},
    }
    assert bool(list(budget.excesses(counts, counts))) is fails
