"""An application whose handlers trigger `mail`, for the tests of derived idempotency keys."""

import contextlib

import pytest

from tocsin import Worker
from tocsin.testing import Cluster


class Mailing:
    """`mail` records every call. `effects` is what a receiver that checks keys would do."""

    def __init__(self, stack):
        self._stack = stack
        self.worker = Worker(app="shop")
        self.job = self.worker.job
        self.calls = []
        self.is_broken = True  # for handlers that fail until `repair`

        @self.job
        async def mail(ctx, to: str = ""):
            self.calls.append((to, ctx.idempotency_key))

        self.mail = mail

    @property
    def effects(self):
        return sorted(to for to, _ in set(self.calls))

    async def start(self, nodes=1, **options):
        cluster = Cluster.embedded(nodes, now="2027-01-01T00:00:00Z", patience=120, **options)
        self.cluster = await self._stack.enter_async_context(cluster)
        self.client, self.advance = self.cluster.client, self.cluster.advance
        await self.cluster.serve(self.worker)
        await self.worker.sync_async()

    async def run(self, function, *arguments, within="1m"):
        """Starts the cluster, and lets one run of a declared function finish."""
        await self.start()
        await function.trigger_async(*arguments)
        await self.advance(within)

    async def repair(self, **options):
        self.is_broken = False
        await self.client.repair_undone("default/", **options)
        await self.advance("10m")


@pytest.fixture
async def shop():
    async with contextlib.AsyncExitStack() as stack:
        yield Mailing(stack)


def fail_first_attempt(ctx):
    if ctx.attempt == 1:
        raise ConnectionError("the database is restarting")
