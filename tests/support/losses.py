"""A namespace with timers, failed runs and archived runs, and a census that does not count them."""

import json
import shlex
import sys
from contextlib import contextmanager

import pytest
from click.testing import CliRunner

from tocsin import Cron, Job, Notify, Permanent, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster
from tocsin_node.embedded import cluster as embedded

KEYS = "timerCount", "failedRunCount", "archivedRunCount"
KEPT_FILE = "job: red/kept\nhandler: work\n"


class Site:
    """`busy` has 3 timers. It, `idle`, `ops` and `kept` each have 2 failed runs, of 5 archived."""

    def __init__(self, cluster, folder):
        self.cluster, self.client, self.folder = cluster, cluster.client, folder

    def tocsin(self, line, stdin=KEPT_FILE, code=0):
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        result = CliRunner().invoke(cli, shlex.split(line), obj=settings, input=stdin)
        assert result.exit_code == code, (result.output, result.exception)
        return result

    def json(self, line, stdin=KEPT_FILE, code=0):
        return json.loads(self.tocsin(f"{line} -o json", stdin, code).stdout)

    async def create(self, name, *, timers=0, **fields):
        await self.client.apply_job(Job(name=name, handler="work", keep_runs=3, **fields))
        for result in ("ok", "ok", "fail", "fail", "ok"):
            await self.client.trigger(name, payload=json.dumps({"result": result}).encode())
            await self.cluster.advance(1)
        for number in range(timers):
            key = f"k{number}"
            await self.client.trigger(name, delay="30d", key=key, request_id=key + name[4:])

    async def label(self, labels, *names):
        for name in names:
            pairs = " ".join(f"--label {key}={value}" for key, value in labels.items())
            self.tocsin(f"job update {name} {pairs}")

    async def names(self):
        return {job.name.removeprefix("red/") async for job in self.client.list_jobs()}

    async def census(self):
        """The names of the future timers, failed runs and archived runs, once upkeep has run."""
        await self.cluster.advance(1)
        runs = [run async for run in self.client.list_runs()]
        nodes = self.cluster._embedded
        archive = nodes._leader().group.archive
        assert await nodes.call(archive.flush(60))
        await nodes.call(nodes._leader().archives._upkeep._trim())
        query = archive.query("SELECT name FROM runs", [], 60)
        return (
            {r.name for r in runs if r.state == "PENDING" and r.due_time > self.cluster.now},
            {run.name for run in runs if run.state == "FAILED"},
            {name for (name,) in (await nodes.call(query)).rows},
        )

    @contextmanager
    def application(self):
        """`shop_app:worker` declares only `red/kept`."""
        (self.folder / "shop_app.py").write_text(
            "from tocsin import Worker\nworker = Worker(app='shop')\n"
            "worker.job('red/kept', handler='work')(lambda: None)\n"
        )
        try:
            yield
        finally:
            sys.modules.pop("shop_app", None)


@pytest.fixture
async def site(monkeypatch, tmp_path):
    parse = embedded.parse
    on = "\narchive: {enabled: true}"
    monkeypatch.setattr(embedded, "parse", lambda text, **more: parse(text + on, **more))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    worker = Worker()

    @worker.handler
    async def work(ctx, result="ok"):
        if result == "fail":
            raise Permanent("no")

    async with Cluster.embedded(now="2026-11-01T12:00:00Z") as cluster:
        await cluster.serve(worker)
        site = Site(cluster, tmp_path)
        await site.create("red/busy", timers=3)
        await site.create("red/idle", schedules=[Cron("0 0 1 2 *")])  # A prune would keep a task.
        await site.create("red/kept", schedules=[Cron("@yearly")])
        await site.create("red/ops", notify=Notify(["OVERDUE"]), labels={"tocsin.owner": ""})
        yield site
