"""A batch call raises for a refused item once the rest are done, unless it has `check=False`."""

import asyncio

import pytest

from tocsin import BatchError, Job, Permanent, SyncError, Trigger, Worker
from tocsin.testing import Cluster


class Shop:
    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.client
        self.sent = []
        self.is_down = False


@pytest.fixture
async def shop():
    worker = Worker(app="shop")

    @worker.job(overlap="allow", params=["customer"])
    async def invoice(customer: int):
        if shop.is_down:
            raise Permanent("the printer is down")
        shop.sent.append(customer)

    async with Cluster.embedded() as cluster:
        shop = Shop(cluster)
        await cluster.serve(worker)
        await worker.sync_async()
        yield shop


def invoices(*customers):
    return [Trigger("invoice", params={"customer": each}) for each in customers]


async def test_a_refused_trigger_raises_after_the_others_are_created(shop):
    with pytest.raises(BatchError, match=r"(?s)customer.*2 of 3 .* would repeat them") as raised:
        await shop.client.trigger_many(invoices(1, "two", 3))
    await shop.cluster.advance(1)
    assert sorted(shop.sent) == [1, 3]
    assert [each.reason for each in raised.value.refused] == ["FIELD_INVALID"]
    assert len(await raised.value.results.wait(60, check=True)) == 2


async def test_the_request_id_of_the_error_repeats_only_the_refused_triggers(shop):
    with pytest.raises(BatchError) as raised:
        await shop.client.trigger_many(invoices(1, "two", 3))
    assert f"request_id={raised.value.request_id!r}" in str(raised.value)
    await shop.client.trigger_many(invoices(1, 2, 3), request_id=raised.value.request_id)
    await shop.cluster.advance(1)
    assert sorted(shop.sent) == [1, 2, 3]


async def test_a_trigger_that_was_accepted_before_is_no_error_once_its_run_is_evicted(shop):
    await shop.client.update_job("invoice", keep_runs=1)
    for _ in range(2):
        again = await shop.client.trigger_many(invoices(1, 2, 3), request_id="same")
        await shop.cluster.advance("1m")
    assert [each.reason for each in again.refused] == ["RUN_NOT_FOUND"] * 2
    assert sorted(shop.sent) == [1, 2, 3]


async def test_the_blocking_client_raises_with_runs_that_block(shop):
    with pytest.raises(BatchError) as raised:
        await asyncio.to_thread(shop.cluster.sync_client().trigger_many, invoices(1, "two"))
    await shop.cluster.advance(1)
    (run,) = await asyncio.to_thread(raised.value.results.wait, 60)
    assert run.state == "SUCCEEDED"


async def test_a_refused_job_raises_after_the_others_are_stored(shop):
    jobs = [Job(name=name, handler="news") for name in ("news-1", "news-cus_Nf3X", "news-3")]
    with pytest.raises(BatchError, match="news-cus_Nf3X") as raised:
        await shop.client.apply_jobs(jobs)
    assert isinstance(raised.value, SyncError)
    assert [each.ok for each in raised.value.results] == [True, False, True]
    assert len([job async for job in shop.client.list_jobs(filter="handler=news")]) == 2


async def test_a_refused_retry_raises_after_the_others_are_retried(shop):
    shop.is_down = True
    (run,) = await shop.client.trigger_many(invoices(1))
    await shop.cluster.advance(1)
    shop.is_down = False
    with pytest.raises(BatchError, match="manual-typo"):
        await shop.client.retry_runs(["default/invoice/manual-typo", run.name])
    await shop.cluster.advance(1)
    assert shop.sent == [1]


async def test_a_refused_cancellation_raises_after_the_others_are_cancelled(shop):
    run = await shop.client.trigger("invoice", params={"customer": 1}, delay="1m")
    with pytest.raises(BatchError, match="manual-typo"):
        await shop.client.cancel_runs(["default/invoice/manual-typo", run.name])
    await shop.cluster.advance("2m")
    assert shop.sent == []


async def test_a_run_that_needs_no_change_is_no_error(shop):
    done = await shop.client.trigger("invoice", params={"customer": 1})
    waiting = await shop.client.trigger("invoice", params={"customer": 2}, delay="1h")
    await shop.cluster.advance(1)
    results = await shop.client.retry_runs([done.name, waiting.name])
    results += await shop.client.cancel_runs([done.name])
    assert [each.reason for each in results] == ["RUN_SUCCEEDED", "RUN_NOT_ENDED", "RUN_FINISHED"]


@pytest.mark.parametrize(
    ("method", "item"),
    [
        ("trigger_many", "typo"),
        ("apply_jobs", Job(name="Not valid", handler="news")),
        ("cancel_runs", "default/invoice/manual-typo"),
        ("retry_runs", "default/invoice/manual-typo"),
        ("restore_timers", Trigger("typo", key="a", delay="1h")),
    ],
)
async def test_without_the_check_a_batch_returns_its_refusals(shop, caplog, method, item):
    call = getattr(shop.client, method)
    with pytest.raises(BatchError) as raised:
        await call([item])
    results = await call([item], check=False)
    assert getattr(results, "refused", results) == raised.value.refused
    assert caplog.messages == []


async def test_the_message_of_many_refusals_is_short(shop):
    with pytest.raises(BatchError, match="and 290 more") as raised:
        await shop.client.trigger_many(["typo"] * 300)
    assert len(raised.value.refused) == 300
    assert len(str(raised.value).splitlines()) == 12
