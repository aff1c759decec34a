"""Pasting the advice about undone work finishes it, and charges nobody twice."""

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing, run_of  # noqa: F401
from tocsin import Need

# ruff: noqa: F811

pytestmark = pytest.mark.slow
NEEDS = {"cron": "0 * * * *", "needs": [Need(BILL)]}


async def problem_fix(billing):
    (group,) = await billing.client.list_problems()
    return str(group.problem.advice)


async def row_fix(billing):
    (work,) = await billing.client.list_undone(BILL)
    return work.fix


@pytest.mark.parametrize("source", [problem_fix, row_fix])
@pytest.mark.parametrize("part", ["globex", None])
async def test_the_advice_for_a_hang_gets_the_work_done(billing, part, source):
    await billing.start_and_hang(part)
    billing.heal()
    fix = await source(billing)
    assert fix == f"tocsin job repair {BILL} --run {run_of(2)}"
    await billing.follow(fix)
    billing.assert_charged_once([1, 2], customers=CUSTOMERS if part else [None])
    assert billing.reports == [1, 2]


@pytest.mark.parametrize("source", [problem_fix, row_fix])
@pytest.mark.parametrize("report", [None, NEEDS], ids=["after", "needs"])
async def test_the_advice_for_one_failed_customer_charges_only_that_one(billing, report, source):
    billing.failing.add((1, "globex"))
    await billing.start(report=report)
    await billing.until(1)
    billing.heal()
    fix = await source(billing)
    for _ in range(2):
        await billing.follow(fix)
    billing.assert_charged_once([1])
    assert billing.reports == [1]


@pytest.mark.parametrize("suffix", ["", "@globex"], ids=["run", "part"])
async def test_a_cancellation_says_how_to_finish_the_work(billing, suffix):
    await billing.start_and_hang("globex")
    billing.heal()
    output = billing.tocsin(f"run cancel {run_of(2)}{suffix}")
    assert "stays undone" in output
    await billing.cluster.advance(20)
    assert await billing.listed() == [("cancelled", run_of(2), ("globex",))]
    await billing.follow(output)
    billing.assert_charged_once([1, 2])
    assert billing.reports == [1, 2]


@pytest.mark.parametrize("source", [problem_fix, row_fix])
async def test_the_advice_for_a_hang_names_an_outdated_list(billing, source):
    await billing.start_and_hang("globex")
    billing.tocsin(f"job update {BILL} --payload '{{}}'")
    assert "cancel it and repair it with --relist" in await source(billing)
