"""A nightly billing job with a report, for tests of the dashboard that judge by handler calls."""

import asyncio
from collections import Counter, defaultdict

import pytest

from tests.support.dashboard import FOREVER_S, dashboard
from tocsin import Cron, Job, Permanent, Snooze, Worker
from tocsin_node.service import _scans

CUSTOMERS = ["acme", "globex", "initech"]


class Billing:
    """`declined` and `hung` hold the (day, customer) pairs whose charge fails or hangs."""

    def __init__(self, cluster, url):
        self.cluster, self.client, self.url = cluster, cluster.client, url
        self.declined, self.hung = set(), set()
        self.snooze = "33m"  # before a handler hangs
        self.stop_s = 0  # how long a hung handler takes to stop
        self.charges, self.reports, self.keys = Counter(), Counter(), defaultdict(set)

    async def customers(self, ctx):
        return CUSTOMERS

    async def bill(self, ctx):
        charge = ctx.nominal_time.day, ctx.part
        self.keys[charge].add(ctx.idempotency_key)
        if charge in self.declined:
            raise Permanent("card expired")
        if charge in self.hung:
            if not ctx.checkpoint:  # Virtual time passes slowly while a handler runs.
                await ctx.save_checkpoint_async(b"half")
                raise Snooze(self.snooze)
            await self._hang()
        self.charges[charge] += 1

    async def _hang(self):
        try:
            await self.cluster.sleep(FOREVER_S)
        except asyncio.CancelledError:
            if self.stop_s:
                await self.cluster.sleep(self.stop_s)
            raise

    async def report(self, ctx):
        self.reports[ctx.nominal_time.day] += 1

    async def advance(self, duration):
        await self.cluster.advance(duration)


@pytest.fixture
async def billing(monkeypatch):
    """The clock is one minute before the first night, which is that of day 1."""
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)  # never answer from an earlier scan
    async with dashboard(monkeypatch, "2025-03-01T00:59:00Z") as (cluster, url):
        billing, worker = Billing(cluster, url), Worker()
        worker.add_handler("bill", billing.bill, parts=billing.customers)
        worker.add_handler("report", billing.report)
        await cluster.serve(worker)
        bill = Job(name="pay/bill", handler="bill", schedules=[Cron("0 1 * * *")], parts=["_list"])
        await billing.client.apply_job(bill)
        await billing.client.apply_job(Job(name="pay/report", handler="report", after=["pay/bill"]))
        yield billing
