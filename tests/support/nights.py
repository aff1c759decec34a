"""A team with nightly jobs on a virtual clock. Its handlers fail or hang for chosen work."""

import shlex

import pytest
from click.testing import CliRunner

from tocsin import Context, Snooze, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

NIGHTLY = "0 1 * * *"
HOURLY = "0 * * * *"
CUSTOMERS = ["acme", "globex", "initech"]


def label(job, time, part=""):
    """Names work as in `bill 02T01 globex`, or `mail -` for a triggered run."""
    return f"{job.partition('/')[2]} {f'{time:%dT%H}' if time else '-'} {part}".strip()


class Nights:
    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.done, self.broken, self.hanging = [], set(), set()

    async def work(self, ctx: Context):
        name = label(ctx.job, ctx.nominal_time, ctx.part or "")
        if name in self.hanging:
            raise Snooze(600)  # A handler that really hangs makes virtual hours slow.
        if name in self.broken:
            raise RuntimeError("card expired")
        self.done.append(name)

    async def job(self, name, cron=NIGHTLY, *, listed=False, **keys):
        keys = {"handler": "work", "max_attempts": 1, "lease": "1h"} | keys
        if listed:
            keys |= {"handler": "each", "parts": {"listed": True}}
        if cron and "after" not in keys:
            keys["cron"] = cron
        return await self.client.apply_job(name if "/" in name else f"pay/{name}", **keys)

    async def to(self, time):
        """Advances to a day and time of January, such as `02T03:00`."""
        await self.cluster.advance(f"2027-01-{time}:00Z")

    async def listed(self, parent="pay/"):
        """The rows as in `bill 02T01 globex: failed`. A range of times is `02T01..02T03`."""
        rows = []
        for work in await self.client.list_undone(parent):
            text = label(work.job, work.from_time)
            if work.to_time != work.from_time:
                text += f"..{work.to_time:%dT%H}"
            text = f"{text} {' '.join(work.parts)}".strip()
            rows.append(f"{text}: {work.kind}{' (quiet)' * work.quiet}")
        return rows

    def tocsin(self, line, code=0):
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        result = CliRunner().invoke(cli, shlex.split(line), obj=settings)
        assert result.exit_code == code, (result.output, result.exception)
        return result.output

    async def serve(self):
        worker = Worker(slots=20)
        worker.add_handler("work", self.work)
        worker.add_handler("each", self.work, parts=lambda ctx: CUSTOMERS)
        await self.cluster.serve(worker)


@pytest.fixture
async def nights():
    async with Cluster.embedded(now="2027-01-01T00:30:00Z") as cluster:
        team = Nights(cluster)
        await team.serve()
        yield team
