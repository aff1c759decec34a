"""An hourly billing job with a report, on the virtual clock. Its handlers record each call."""

import asyncio
import re
import shlex
from collections import Counter, defaultdict

import pytest
from click.testing import CliRunner

from tocsin import Context, Permanent, Snooze, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

CUSTOMERS = ["acme", "globex", "initech"]
EVERY_HOUR = {"cron": "0 * * * *", "misfire": "all", "overlap": "queue_all", "lease": "10m"}
BILL = "pay/bill"


def run_of(hour):
    return f"{BILL}/20270101T{hour:02}0000Z"


class Billing:
    """Work is an (hour, customer) pair. Without parts, the customer is None."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.worker = Worker(app="pay", namespace="pay")
        self.customers = list(CUSTOMERS)
        self.failing, self.hanging = set(), set()
        self.charges, self.keys = Counter(), defaultdict(set)
        self.checkpoints, self.reports = [], []
        self.snooze_s = 32 * 60 - 5
        self.stop_s = 0  # how long a hung handler takes to stop

    async def start(self, *, parts="listed", report=None, **options):
        async def customers():
            return self.customers

        async def bill(ctx: Context):
            await self._bill(ctx)

        async def summary(ctx: Context):
            self.reports.append(ctx.nominal_time and ctx.nominal_time.hour)

        if parts:
            options["parts"] = customers if parts == "listed" else CUSTOMERS
        self.worker.job(BILL, **EVERY_HOUR | options)(bill)
        self.worker.job("pay/report", **report or {"after": BILL})(summary)
        await self.cluster.serve(self.worker)
        await self.worker.sync_async()

    async def _bill(self, ctx):
        work = ctx.nominal_time and ctx.nominal_time.hour, ctx.part or None
        self.keys[work].add(ctx.idempotency_key)
        self.checkpoints.append(ctx.checkpoint)
        if work in self.failing:
            raise Permanent("card expired")
        if work in self.hanging:
            if not ctx.checkpoint:  # Virtual time passes slowly while a handler runs.
                await ctx.save_checkpoint_async(b"half")
                raise Snooze(self.snooze_s)
            await self._hang()
        self.charges[work] += 1

    async def _hang(self):
        try:
            await self.cluster.sleep(30 * 86_400)
        except asyncio.CancelledError:
            if self.stop_s:
                await self.cluster.sleep(self.stop_s)
            raise

    async def until(self, hour, minute=5):
        await self.cluster.advance(f"2027-01-01T{hour:02}:{minute:02}:00Z")

    async def start_and_hang(self, part, *, hour=2, **options):
        """One run hangs until it is stuck. An earlier success has taught the allowance."""
        self.hanging.add((hour, part))
        await self.start(parts=part and "listed", **options)
        await self.until(hour, 32)

    def heal(self):
        self.failing.clear()
        self.hanging.clear()

    def tocsin(self, line, code=0):
        """Returns both of the command's streams."""
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        words = shlex.split(line.removeprefix("tocsin "))
        result = CliRunner().invoke(cli, words, obj=settings)
        assert result.exit_code == code, (result.output, result.exception)
        return result.output

    async def repair(self, arguments=BILL, code=0):
        output = self.tocsin(f"job repair {arguments} --yes --no-wait", code)
        await self.cluster.advance(20)
        return output

    async def follow(self, text):
        """Pastes the first command in a text."""
        command = re.search(r"tocsin [^;,\n]*", text)[0]
        self.tocsin(command + " --yes --no-wait" * ("job repair" in command))
        await self.cluster.advance(20)

    async def listed(self):
        return [(work.kind, work.run, work.parts) for work in await self.client.list_undone("pay/")]

    async def is_kept(self, hour):
        return run_of(hour) in [run.name for run in await self.cluster.runs(BILL)]

    def assert_charged_once(self, hours, *, but=(), customers=CUSTOMERS):
        expected = {(hour, customer) for hour in hours for customer in customers} - set(but)
        assert self.charges == Counter(expected)
        assert {work: keys for work, keys in self.keys.items() if len(keys) > 1} == {}


@pytest.fixture
async def billing(request):
    """An indirect parameter is the number of nodes."""
    nodes = getattr(request, "param", 1)
    async with Cluster.embedded(now="2027-01-01T00:59:00Z", nodes=nodes) as cluster:
        yield Billing(cluster)
