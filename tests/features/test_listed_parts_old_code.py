"""A handler that cannot list parts gets no child of a listed run, so old code never runs a part."""

from collections import Counter

import pytest

from tocsin import Worker
from tocsin.testing import Cluster
from tocsin.worker._link._identity import Identity

pytestmark = pytest.mark.slow

CUSTOMERS = [f"c{number}" for number in range(40)]
ONCE_EACH = Counter(CUSTOMERS)
WHY = "no worker that offers handler 'bill' on queue 'default' can list its parts"


class Shop:
    """`bill` used to loop over all customers, and now has a part for each."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.charges = Counter()
        self.part_seconds = 0

    async def serve_old_code(self, *, lists_other_job=False, **options):
        async def bill(ctx):
            self.charges.update(CUSTOMERS)

        worker = Worker(worker_id="old", **options)
        worker.add_handler("bill", bill)
        if lists_other_job:
            worker.add_handler("mail", bill, parts=lambda: CUSTOMERS)
        await self.cluster.serve(worker)

    async def serve_new_code(self, **options):
        async def bill(ctx):
            await self.cluster.sleep(self.part_seconds)
            self.charges[ctx.part] += 1

        worker = Worker(worker_id="new", **options)
        worker.add_handler("bill", bill, parts=lambda: CUSTOMERS)
        await self.cluster.serve(worker)
        return worker

    async def trigger(self, *, only=None, **keys):
        await self.client.apply_job("bill", handler="bill", **{"parts": {"listed": True}} | keys)
        return (await self.client.trigger("bill", only=only)).name

    async def state_after(self, run, duration):
        await self.cluster.advance(duration)
        return (await self.client.get_run(run)).state


@pytest.fixture
async def shop():
    async with Cluster.embedded(patience=60) as cluster:
        yield Shop(cluster)


@pytest.mark.parametrize("prefetch", [False, True])
@pytest.mark.parametrize("lists_other_job", [False, True])
async def test_old_and_new_code_together_charge_each_customer_once(shop, lists_other_job, prefetch):
    await shop.serve_old_code(lists_other_job=lists_other_job, prefetch=prefetch)
    await shop.serve_new_code(slots=2, prefetch=prefetch)
    run = await shop.trigger(max_attempts=10)
    assert await shop.state_after(run, "1h") == "SUCCEEDED"
    assert shop.charges == ONCE_EACH


@pytest.mark.parametrize("only", [None, ["c7"]])
@pytest.mark.parametrize("lists_other_job", [False, True])
async def test_a_run_waits_for_the_new_code_and_says_so(shop, lists_other_job, only):
    await shop.serve_old_code(lists_other_job=lists_other_job)
    run = await shop.trigger(only=only, max_attempts=1)
    await shop.cluster.advance("10m")
    assert not shop.charges
    child = await shop.client.get_run(f"{run}@{only[0] if only else '_list'}")
    assert (child.state, child.attempt_count) == ("PENDING", 0)
    assert WHY in child.state_reason
    assert WHY in (await shop.client.get_run(run)).state_reason
    assert WHY in str(await shop.client.get_job("bill"))

    await shop.serve_new_code()
    assert await shop.state_after(run, "1m") == "SUCCEEDED"
    assert shop.charges == Counter(only or CUSTOMERS)


async def test_after_a_rollback_the_remaining_parts_wait_and_an_alert_says_why(shop):
    await shop.client.apply_job("ops", handler="none", notify_on=["blocked"])
    await shop.serve_old_code()
    new = await shop.serve_new_code(slots=1)
    shop.part_seconds = 10
    run = await shop.trigger(max_attempts=1)
    await shop.cluster.advance("35s")
    new.drain()
    await shop.cluster.advance("1h")
    assert shop.charges == Counter(CUSTOMERS[:4])
    assert WHY in (await shop.client.get_run(run)).state_reason
    (alert,) = [each.event for each in await shop.cluster.runs("ops")]
    assert WHY in alert.error_message
    assert "parts=FUNCTION" in alert.incident.fix

    await shop.serve_new_code()
    assert await shop.state_after(run, "10m") == "SUCCEEDED"
    assert shop.charges == ONCE_EACH


async def test_fixed_parts_need_no_listing(shop):
    await shop.serve_old_code()
    assert await shop.state_after(await shop.trigger(parts=["eu"]), "1m") == "SUCCEEDED"


async def test_a_worker_that_does_not_name_its_listings_gets_every_child(shop, monkeypatch):
    """Release 0.8.0 has the feature for all its handlers."""
    usual_hello = Identity.hello

    def hello(*args):
        frame = usual_hello(*args)
        frame.ClearField("listing_handlers")
        return frame

    monkeypatch.setattr(Identity, "hello", hello)
    await shop.serve_new_code()
    assert await shop.state_after(await shop.trigger(), "1m") == "SUCCEEDED"
    assert shop.charges == ONCE_EACH

    await shop.serve_old_code(lists_other_job=True, queues=["other"])
    run = await shop.trigger(queue="other", max_attempts=1)
    assert await shop.state_after(run, "1m") == "FAILED"
    listing = await shop.client.get_run(f"{run}@_list")
    assert listing.attempts[-1].error.kind == "listing-missing"


def test_a_worker_without_listings_gets_no_child_from_an_older_leader_either():
    """Such a leader reads only the feature."""
    worker = Worker()
    worker.add_handler("bill", lambda ctx: None)
    assert "listed-parts" not in worker._identity().hello([], "", 0).features
