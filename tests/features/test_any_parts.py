"""A job with parts may not follow `:any`, because each repair would repeat all its parts."""

from datetime import date

import pytest

from tocsin import Worker
from tocsin.errors import SyncError
from tocsin.testing import Cluster

CUSTOMERS = ["acme", "globex", "initech"]


class Shop:
    """`invoices` is the ledger of a payment service, which ignores a key that it has seen."""

    def __init__(self):
        self.broken, self.metered, self.invoices = {"globex"}, set(), {}

    def worker(self, after, *, tolerate=0, key=lambda ctx, day: ctx.idempotency_key, **options):
        worker = Worker(app="shop")
        each = {"parts": lambda: CUSTOMERS, "params": {"day": "today"}}

        @worker.job(cron="0 1 * * *", **each, **{"tolerate": tolerate} if tolerate else {})
        async def meter(ctx, day: date):
            if ctx.part in self.broken:
                raise ConnectionError("no usage data")
            self.metered.add(ctx.part)

        @worker.job(after=[after], **each, **options)
        async def invoice(ctx, day: date):
            if ctx.part not in self.metered:
                raise LookupError("not metered")
            self.invoices[key(ctx, day)] = ctx.part

        return worker

    async def night_and_repair(self, cluster, worker):
        await cluster.serve(worker)
        await cluster.advance("1d")
        assert sorted(self.invoices.values()) == ["acme", "initech"]
        self.broken.clear()
        await cluster.client.repair_undone("default/")
        await cluster.advance("1h")
        assert sorted(self.invoices.values()) == CUSTOMERS


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-01-01T12:00:00Z") as cluster:
        yield cluster


async def test_it_is_refused_and_tolerate_then_invoices_each_customer_once(cluster):
    shop = Shop()
    with pytest.raises(SyncError, match=r"remove :any.* tolerate.*tocsin.intended=any-parts"):
        await shop.worker("meter:any").sync_async(cluster.client)
    worker = shop.worker("meter", tolerate=2)
    await worker.sync_async(cluster.client)
    await shop.night_and_repair(cluster, worker)


async def test_a_stored_job_still_deploys_and_a_key_of_day_and_part_protects_it(cluster):
    shop = Shop()
    intended = shop.worker("meter:any", labels={"tocsin.intended": "any-parts"})
    await intended.sync_async(cluster.client)
    worker = shop.worker("meter:any", key=lambda ctx, day: f"{day}/{ctx.part}")
    await worker.sync_async(cluster.client)
    await shop.night_and_repair(cluster, worker)
