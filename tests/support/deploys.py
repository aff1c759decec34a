"""An in-process cluster to which a team deploys job files. Its handler records each call."""

import json
import re
import shlex
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from tocsin import Context, Snooze, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

HOURLY = "0 * * * *"


class Call(NamedTuple):
    job: str
    version: str
    who: str
    context: Context


class Shop:
    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.calls = []

    async def work(self, ctx: Context, version="", who=""):
        """The version `bad` fails, snoozes or lingers for the customers of those names."""
        self.calls.append(Call(ctx.job.removeprefix("shop/"), version, who, ctx))
        if version != "bad":
            return
        if who == "snoozes":
            await ctx.save_checkpoint_async(b"bad")
            raise Snooze(600)
        if who == "lingers":
            await self.cluster.sleep(20)
        if who in ("fails", "lingers"):
            raise ConnectionError

    def tocsin(self, line, stdin=None, code=0):
        """Returns both of the command's streams."""
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        result = CliRunner().invoke(cli, shlex.split(line), obj=settings, input=stdin)
        assert result.exit_code == code, (result.output, result.exception)
        return result.stdout + result.stderr

    def deploy(self, version, code=0, **jobs):
        common = {"handler": "work", "args": {"version": version}}
        documents = [{"job": f"shop/{name}", **common, **own} for name, own in jobs.items()]
        command = "job apply -f - --prune --namespace shop --yes --force"
        return self.tocsin(command, json.dumps(documents), code)

    def follow(self, output, start=""):
        """Runs the commands that a text advises, in order."""
        commands = dict.fromkeys(re.findall(f": tocsin ({start}[^;\n]*)", output))
        assert commands, output
        unattended = " --yes --no-wait"
        lines = (each + unattended * each.startswith("job repair") for each in commands)
        return "".join(map(self.tocsin, lines))

    def stop(self):
        self.tocsin("namespace pause shop --team")
        self.calls.clear()

    async def resume(self):
        output = self.tocsin("namespace resume shop --team")
        await self.cluster.advance(60)
        return output

    def seen(self):
        return sorted(call[:3] for call in self.calls)

    def hours(self, job):
        return sorted(call.context.nominal_time.hour for call in self.calls if call.job == job)


@pytest.fixture
async def shop():
    async with Cluster.embedded(now="2027-01-01T00:30:00Z") as cluster:
        shop, worker = Shop(cluster), Worker()
        worker.add_handler("work", shop.work)
        await cluster.serve(worker)
        yield shop
