"""Jobs that need each other, on a cluster with a virtual clock."""

from datetime import UTC, datetime

import pytest

from tocsin import Cron, Job, RetryPolicy, Worker
from tocsin.testing import Cluster

ONCE = RetryPolicy(max_attempts=1)


class Pipeline:
    """Jobs of one handler, which records its runs and fails those that it is told to."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.ran, self.broken = [], set()

    async def serve(self):
        async def step(ctx, line=""):
            name = f"{ctx.job.partition('/')[2]} {ctx.nominal_time.astimezone(UTC):%d %H:%M}"
            assert ctx.covers_from <= ctx.covers_to  # Reading its period, it does all its times.
            if name in self.broken:
                raise RuntimeError("broken")
            self.ran.append(name)

        worker = Worker(slots=8)
        worker.add_handler("step", step)
        await self.cluster.serve(worker)

    async def job(self, name, cron, *needs, zone="UTC", **options):
        schedules = [Cron(cron, time_zone=zone)] if isinstance(cron, str) else [cron]
        options.setdefault("retry_policy", ONCE)
        job = Job(name=name, handler="step", schedules=schedules, needs=needs, **options)
        return (await self.client.apply_job(job)).job

    def of(self, job):
        return [name.partition(" ")[2] for name in self.ran if name.startswith(f"{job} ")]

    async def reason(self, run):
        return (await self.client.get_run(f"default/{run}")).state_reason

    async def to(self, day_and_time):
        await self.cluster.advance(f"2027-03-{day_and_time}:00Z".replace(" ", "T"))


@pytest.fixture
async def p():
    async with Cluster.embedded(nodes=3, now="2027-03-01T00:30:00Z") as cluster:
        pipeline = Pipeline(cluster)
        await pipeline.serve()
        yield pipeline


def day(number, hour=0):
    return datetime(2027, 3, number, hour, tzinfo=UTC)
