"""A failed part is listed and repaired while its siblings still run. Judged by handler calls."""

import pytest

from tests.support.billing import BILL, billing, run_of  # noqa: F401

# ruff: noqa: F811

FAILING = ("failing", run_of(2), ("globex",))


async def fail_beside_a_hang(billing, minute=1, **options):
    billing.failing.add((2, "globex"))
    billing.hanging.add((2, "initech"))
    await billing.start(**options)
    await billing.until(2, minute)


@pytest.mark.parametrize("parts", ["listed", "fixed"])
async def test_a_failed_part_is_listed_and_counted_at_once(billing, parts):
    await fail_beside_a_hang(billing, parts=parts)
    assert await billing.listed() == [FAILING]
    (row,) = await billing.client.list_undone(BILL)
    assert (row.error, row.quiet, row.running) == ("card expired", False, False)
    assert (await billing.client.get_job(BILL)).undone_count == 1
    assert BILL in billing.tocsin("job list pay --undone")


async def test_a_tolerated_failure_is_not_listed_yet(billing):
    await fail_beside_a_hang(billing, tolerate=1)
    assert await billing.listed() == []


async def test_the_advised_repair_retries_the_part_and_stops_no_sibling(billing):
    await fail_beside_a_hang(billing)
    (row,) = await billing.client.list_undone(BILL)
    billing.heal()
    plan = await billing.client.repair_undone(BILL, run=row.run, validate_only=True)
    assert (plan.run_count, plan.stop_count) == (1, 0)
    await billing.follow(row.fix)
    billing.assert_charged_once([1, 2], but=[(2, "initech")])
    assert [work.running for work in await billing.client.list_undone(BILL)] == [True]
    await billing.until(2, 40)
    billing.assert_charged_once([1, 2])
    assert (billing.reports, await billing.listed()) == ([1, 2], [])


async def test_one_repair_covers_a_failed_part_and_a_stuck_one(billing):
    await fail_beside_a_hang(billing, minute=32)
    assert sorted(await billing.listed()) == [FAILING, ("stuck", run_of(2), ("initech",))]
    billing.heal()
    plan = await billing.client.repair_undone(BILL, validate_only=True)
    assert (plan.run_count, plan.part_count, plan.followers) == (1, 2, ("pay/report",))
    await billing.repair()
    billing.assert_charged_once([1, 2])
    assert (billing.reports, await billing.listed()) == ([1, 2], [])


@pytest.mark.parametrize("minute", [1, 32], ids=["failing", "also stuck"])
async def test_a_latest_only_job_s_repair_also_retries_its_earlier_failure(billing, minute):
    billing.failing.add((1, "acme"))
    await fail_beside_a_hang(billing, minute, parts="fixed", latest_only=True)
    assert {FAILING, ("failed", run_of(1), ("acme",))} <= set(await billing.listed())
    billing.heal()
    await billing.repair()
    await billing.until(2, 40)
    await billing.repair()
    billing.assert_charged_once([1, 2])


async def test_a_part_that_fails_again_is_listed_again(billing):
    await fail_beside_a_hang(billing)
    await billing.repair()
    assert FAILING in await billing.listed()
    billing.heal()
    await billing.repair()
    await billing.until(2, 40)
    billing.assert_charged_once([1, 2])
    assert (billing.reports, await billing.listed()) == ([1, 2], [])


async def test_a_plan_that_cannot_retry_the_part_says_so_and_promises_no_follower(
    billing, monkeypatch
):
    monkeypatch.setattr("tocsin_node.core.schemas.RETRIES_PARTS_EARLY", 99)
    await fail_beside_a_hang(billing, minute=32)
    billing.heal()
    plan = await billing.client.repair_undone(BILL)
    steps = [(step.action, step.parts) for step in plan.steps]
    assert (steps, plan.followers) == ([("refuse", ("globex",)), ("restart", ("initech",))], ())
    await billing.cluster.advance(20)
    assert await billing.listed() == [("failed", run_of(2), ("globex",))]
    await billing.repair()
    billing.assert_charged_once([1, 2])


async def test_only_a_dismissal_of_the_part_or_its_run_selects_it(billing):
    await fail_beside_a_hang(billing)
    assert "--run" in billing.tocsin(f"job dismiss {BILL} --yes")
    billing.tocsin(f"job dismiss {BILL} --part initech --yes", 3)
    assert await billing.listed() == [FAILING]
    billing.tocsin(f"job dismiss {BILL} --part globex --yes")
    assert await billing.listed() == []
    billing.heal()
    await billing.until(2, 40)
    billing.assert_charged_once([1, 2], but=[(2, "globex")])
    assert billing.reports == [1, 2]
