"""problems.md: a trigger does not repeat the finished parts of an undone time by accident."""

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing  # noqa: F401
from tocsin import Param, Trigger
from tocsin.errors import FailedPrecondition

# ruff: noqa: F811

REASON = "JOB_HAS_UNDONE_TIMES"


async def fail_one_customer(billing, **options):
    billing.failing.add((1, "globex"))
    await billing.start(**options)
    await billing.until(1)
    billing.heal()


async def assert_refused(billing, job=BILL, **options):
    with pytest.raises(FailedPrecondition, match=f"tocsin job repair {job}") as refusal:
        await billing.client.trigger(job, **options)
    assert refusal.value.reason == REASON


async def test_the_refusal_names_the_repair_that_charges_everyone_once(billing):
    await fail_one_customer(billing)
    await assert_refused(billing)
    await assert_refused(billing, delay="1m")
    batch = await billing.client.trigger_many([BILL], check=False)
    assert [each.reason for each in batch.refused] == [REASON]
    await billing.follow(billing.tocsin(f"job trigger {BILL}", 4))
    billing.assert_charged_once([1])
    assert (await billing.client.trigger(BILL)).cause == "TRIGGER"


async def test_a_stuck_time_refuses_a_trigger(billing):
    await billing.start_and_hang("globex")
    await assert_refused(billing)


async def test_a_time_that_waits_for_a_resume_refuses_a_trigger(billing):
    await billing.start()
    await billing.client.pause_job(BILL)
    await billing.until(1)
    with pytest.raises(FailedPrecondition, match=f"tocsin job resume {BILL}"):
        await billing.client.trigger(BILL)
    await billing.client.resume_job(BILL)
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1])


async def test_again_only_and_a_repeated_request_pass(billing):
    await fail_one_customer(billing)
    billing.tocsin(f"job trigger {BILL} --again --request-id first")
    assert (await billing.client.trigger(BILL, request_id="first")).repeated
    await billing.client.trigger_many([Trigger(BILL, again=True), Trigger(BILL, only=["acme"])])
    await billing.cluster.advance("1m")
    assert [billing.charges[None, name] for name in CUSTOMERS] == [3, 2, 2]


@pytest.mark.parametrize(
    "options",
    [
        {"tolerate": 1},
        {"latest_only": True, "misfire": "latest", "overlap": "queue_one"},
    ],
    ids=["quiet", "latest-only"],
)
async def test_some_rows_refuse_nothing(billing, options):
    await fail_one_customer(billing, **options)
    assert await billing.listed()
    await billing.client.trigger(BILL)
    await billing.cluster.advance("1m")
    assert [billing.charges[None, name] for name in CUSTOMERS] == [1, 1, 1]


async def test_only_other_input_than_that_of_the_undone_times_passes(billing):
    client, job = billing.client, "pay/dated"
    params = [Param("day", type="date", default="today"), Param("region", default="eu")]
    await client.apply_job(
        job, handler="h", cron="0 1 * * *", parts=2, params=params, args={"rate": 1}
    )
    await billing.until(1)
    await client.cancel_runs([f"{job}/20270101T010000Z"])
    await billing.cluster.advance("1m")
    for same in {}, {"region": "eu"}, {"day": "2027-01-01"}:
        await assert_refused(billing, job, params=same)
    await assert_refused(billing, job, args={"rate": 1})
    for other in {"region": "us"}, {"day": "2026-12-31"}:
        await client.trigger(job, params=other)
    await client.trigger(job, args={"rate": 2})
    assert len(await billing.cluster.runs(job)) == 4


@pytest.mark.parametrize("options", [{}, {"tolerate": 1}], ids=["failed", "tolerated"])
async def test_a_trigger_of_an_undone_part_is_refused_because_a_repair_would_repeat_it(
    billing, options
):
    await fail_one_customer(billing, **options)
    await assert_refused(billing, only=["acme", "globex"])
    await billing.follow(billing.tocsin(f"job trigger {BILL} --only globex", 4))
    billing.assert_charged_once([1])


async def test_a_job_without_parts_refuses_the_date_of_an_undone_time(billing):
    client, job = billing.client, "pay/dated"
    params = [Param("day", type="date", default="today"), Param("region", default="eu")]
    await client.apply_job(job, handler="h", cron="0 1 * * *", params=params, latest_only=False)
    await billing.until(1)
    await client.cancel_runs([f"{job}/20270101T010000Z"])
    for same in {}, {"day": "2027-01-01"}:
        await assert_refused(billing, job, params=same)
    for other in {"params": {"region": "us"}}, {"params": {"day": "2026-12-31"}}, {"delay": "1d"}:
        assert (await client.trigger(job, **other)).cause == "TRIGGER"
    assert (await client.trigger(job, again=True)).cause == "TRIGGER"
