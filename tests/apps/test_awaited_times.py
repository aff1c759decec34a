"""A returning follower lists a late time of its upstream job, even after that run's eviction."""

import pytest

from tests.apps.test_removed_jobs import EACH_HOUR, shop  # noqa: F401

# ruff: noqa: F811

BILL = EACH_HOUR | {"keep_runs": 1}
REPORT = {"after": ["shop/bill"]}


async def miss_the_first_time(shop, *, is_retired):
    """The time of 01:00 is still owed when `report` is removed."""
    if is_retired:
        await shop.client.trigger("shop/report", delay="30d")
    await shop.cluster.advance("40m")
    await shop.deploy(bill=BILL)


async def return_and_repair(shop):
    await shop.cluster.advance("2h")
    assert len(await shop.cluster.runs("shop/bill")) == 1
    await shop.deploy(bill=BILL, report=REPORT)
    await shop.client.repair_undone("shop/report", gap=True)
    await shop.cluster.advance(5)
    return sorted(shop.labels("report"))


@pytest.mark.parametrize("is_retired", [False, True], ids=["deleted", "retired"])
async def test_a_run_that_waited_for_a_worker_is_followed(shop, is_retired):
    await shop.serve("report")
    await shop.deploy(bill=BILL, report=REPORT)
    await miss_the_first_time(shop, is_retired=is_retired)
    await shop.serve("bill")
    assert await return_and_repair(shop) == [1, 2, 3]


async def test_a_time_that_waited_for_a_resume_is_followed(shop):
    await shop.serve("report", "bill")
    await shop.deploy(bill=BILL, report=REPORT)
    await shop.client.pause_job("shop/bill")
    await miss_the_first_time(shop, is_retired=False)
    await shop.client.resume_job("shop/bill")
    assert await return_and_repair(shop) == [1, 2, 3]


async def test_a_time_that_was_followed_before_the_removal_is_not_repeated(shop):
    await shop.serve("report", "bill")
    await shop.deploy(bill=BILL, report=REPORT)
    await miss_the_first_time(shop, is_retired=False)
    assert await return_and_repair(shop) == [1, 2, 3]


@pytest.mark.parametrize("keep_runs", [1, 100])
async def test_the_times_of_an_earlier_upstream_schedule_are_followed(shop, keep_runs):
    bill = EACH_HOUR | {"keep_runs": keep_runs}
    await shop.serve("report", "bill")
    await shop.deploy(bill=bill, report=REPORT)
    await shop.deploy(bill=bill)
    await shop.cluster.advance("100m")
    bill |= {"cron": "0 4 * * *"}
    await shop.deploy(bill=bill)
    await shop.cluster.advance("2h")
    await shop.deploy(bill=bill, report=REPORT)
    await shop.client.repair_undone("shop/report", gap=True)
    await shop.cluster.advance(5)
    assert sorted(shop.labels("report")) == shop.labels("bill") == [1, 2, 4]
