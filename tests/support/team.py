"""An in-process cluster with one worker, and the command line to drive it."""

import shlex

import pytest
from click.testing import CliRunner

from tocsin import Context, Job, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster


class Team:
    """A cluster with a worker. `started` lists the jobs of its attempts."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.started, self.events, self.failing = [], [], set()

    def work(self, ctx: Context):
        if ctx.event:
            self.events.append(ctx.event)
            return
        self.started.append(name := ctx.job.removeprefix("default/"))
        if name in self.failing:
            raise RuntimeError("broken")

    def tocsin(self, line, stdin=None, exit_code=0):
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        result = CliRunner().invoke(cli, shlex.split(line), obj=settings, input=stdin)
        assert result.exit_code == exit_code, result.output
        return result

    async def create(self, name, **fields):
        await self.client.apply_job(Job(name=name, handler="work", **fields))

    async def run(self, name):
        await self.client.trigger(name)
        await self.cluster.advance(1)


@pytest.fixture
async def team():
    async with Cluster.embedded(nodes=3, now="2027-01-01T06:00:00Z") as cluster:
        team, worker = Team(cluster), Worker()
        worker.add_handler("work", team.work)
        await cluster.serve(worker)
        yield team
