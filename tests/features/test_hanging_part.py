"""One customer's part hangs. The advice names the settings that let the others go ahead.

Time cannot jump while a run is leased, so a "night" comes every ten seconds in these tests.
"""

import re
from collections import Counter
from datetime import timedelta

import pytest

from tests.docs import pages
from tests.support.problems import blocking
from tests.support.team import Team
from tocsin import Worker
from tocsin.testing import Cluster
from tocsin_node.leader.blocked import progress

pytestmark = pytest.mark.slow

HEALTHY = ("acme", "globex")
EVERY_NIGHT = [0, 10, 20, 30, 40, 50]


class Billing(Team):
    """`charged` has the part and second of each charge. A part that starts in `hanging` hangs."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.charged, self.running, self.most = [], Counter(), Counter()
        self.hanging, self.recovers = {"slow"}, False

    async def deploy(self, *, serve=True, **options):
        worker = Worker(app="shop", slots=10)

        async def customers():
            return [*HEALTHY, "slow"]

        @worker.job(cron="*/10 * * * * *", parts=customers, **options)
        async def bill(ctx):
            self.running[ctx.part] += 1
            self.most |= self.running
            try:
                hangs = ctx.part in self.hanging
                while hangs and not self.recovers:
                    await self.cluster.sleep(5)
                self.charged.append((ctx.part, ctx.nominal_time.second))
            finally:
                self.running[ctx.part] -= 1

        if serve:
            await self.cluster.serve(worker)
        await worker.sync_async(self.client)

    def nights(self, part):
        return [second for name, second in self.charged if name == part]

    async def assert_only_the_hanging_part_waits(self):
        self.charged, self.hanging = [], {"slow"}
        await self.cluster.advance(self.cluster.now.replace(second=53) + timedelta(minutes=1))
        assert [self.nights(part) for part in HEALTHY] == [EVERY_NIGHT, EVERY_NIGHT]
        assert self.nights("slow") == []

        self.hanging.clear()
        self.recovers = True
        await self.cluster.advance(6)
        assert (self.nights("slow"), self.most["slow"]) == (EVERY_NIGHT, 1)


@pytest.fixture
async def billing(monkeypatch):
    monkeypatch.setattr(progress, "FLOOR_MS", 15_000)
    async with Cluster.embedded(now="2027-01-01T00:59:59Z", patience=60) as cluster:
        yield Billing(cluster)


def options_in(text):
    return dict(re.findall(r'(overlap|concurrency_key|attempt_timeout)="([^"]+)"', text))


async def test_the_manuals_settings_let_only_that_customer_wait(billing):
    options = options_in(pages.block("guide/parts.md", "concurrency_key"))
    await billing.deploy(**options)
    await billing.assert_only_the_hanging_part_waits()


async def test_by_default_later_nights_wait_and_the_advice_ends_and_prevents_that(billing):
    await billing.deploy()
    await billing.cluster.advance(33)
    assert billing.nights("acme") == [0]
    (problem,) = blocking(await billing.client.get_job("bill"))
    assert problem.advice.is_command
    assert problem.advice.prevention in billing.tocsin("job get bill").stdout

    billing.hanging.clear()
    billing.tocsin(problem.advice.command.removeprefix("tocsin ") + " --yes --no-wait")
    await billing.cluster.advance(20)
    assert billing.nights("slow") == billing.nights("acme") == EVERY_NIGHT

    await billing.deploy(serve=False, **options_in(problem.advice.prevention))
    await billing.assert_only_the_hanging_part_waits()
