"""The command line on an in-process cluster that can be backed up, lost and restored."""

import asyncio
import json
import shlex
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from unittest import mock

from click.testing import CliRunner

from tocsin import Cron, Job, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster
from tocsin_node.core import snapshot
from tocsin_node.embedded.engine import EmbeddedEngine
from tocsin_node.planning.audit import audit, copy_history
from tocsin_node.raft.storage.disk import READ_ONLY
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import SnapshotStore


def at(hour, minute=0):
    return datetime(2027, 3, 1, hour, minute, tzinfo=UTC)


class Site:
    def __init__(self, cluster, client):
        self.cluster, self.client, self.calls = cluster, client, []
        self._incarnation = ""

    def __call__(self, line, code=0, stdin=None):
        settings = Settings(open_client=lambda _: nullcontext(self.client))
        done = CliRunner().invoke(
            cli, shlex.split(line), stdin, obj=settings, catch_exceptions=False
        )
        assert done.exit_code == code, done.output
        return done

    def json(self, line, code=0):
        return json.loads(self(f"{line} -o json", code).stdout)

    @property
    def state(self):
        return self.cluster._embedded._leader().group.replica.state

    def serve(self):
        def work(ctx, **arguments):
            self.calls.append((ctx, arguments))
            assert not arguments.get("fail")

        worker = Worker()
        worker.add_handler("work", work)
        asyncio.run(self.cluster.serve(worker))

    def advance(self, to):
        asyncio.run(self.cluster.advance(to))

    def job(self, name, cron="", **fields):
        fields.setdefault("schedules", [Cron(cron)] if cron else [])
        return self.client.apply_job(Job(name=name, handler="work", **fields)).job

    def ran(self, job):
        return [ctx for ctx, _ in self.calls if ctx.job.removeprefix("default/") == job]

    def backup(self, folder):
        cluster_id = self.client.cluster_status().cluster_id
        store = SnapshotStore(folder, cluster_id=cluster_id, disk=READ_ONLY)
        return store.write(Base(self.state.index, 1), snapshot.capture(self.state).chunks()).path

    def restore(self, time, suffix="-paused"):
        """Loses everything from now on, and comes back at `time` as after `restore --paused`."""
        self._incarnation = f"{int(time.timestamp()):032x}{suffix}"
        self.restart(time)

    def restart(self, time):
        """The cluster is down until `time`."""
        embedded = self.cluster._embedded

        async def restart():
            await embedded._kill("n1")
            embedded._base_ms += int(time.timestamp() * 1_000) - embedded.wall_ms()
            embedded._start_node("n1")
            await embedded._elect("n1")

        with mock.patch.object(EmbeddedEngine, "cluster_incarnation", self._incarnation):
            asyncio.run(embedded.call(restart()))
        self.advance(1)


@contextmanager
def running():
    with (
        mock.patch("tocsin.worker._attempts._threads.IDLE_S", 0.1),
        Cluster.embedded(now=at(0, 30), nodes=1) as cluster,
        cluster.sync_client() as client,
    ):
        yield (site := Site(cluster, client))
        for name in site.state.jobs:
            *_, found = audit(copy_history(site.state, name))
            assert not found.faults
