"""Nodes that release 0.4.0 left crashing start, and continue their work.

See `scripts/write_release_crash.py` for the content. Every clock is set to just after the crash.
"""

import asyncio
import json
import subprocess
import time
from datetime import datetime, timedelta

import pytest

from tests.release.printed import assert_same_jobs, jobs_of
from tests.release.test_secured_cluster import output
from tests.support.async_waiting import until
from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tests.support.released import V0_4, release_of, shifted_clock
from tests.support.upgrades import assert_same_state, until_schema
from tocsin import Worker
from tocsin_node.core.command import SCHEMA
from tocsin_node.verify.scratch import Scratch

NODES = ("n1", "n2", "n3")
JOBS = ["deletes/ingest", "stays/events", "stays/ingest", "stays/report"]


class Crashed(ProcessCluster):
    def __init__(self, archive, settings, folder):
        super().__init__(Scratch(folder, NODES, settings))
        self.scratch.release = release_of(archive)
        subprocess.run(["tar", "-xmf", archive, "--no-same-owner", "-C", folder], check=True)
        self.expected = json.loads((folder / "expected.json").read_text())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    yield from unpacked(V0_4.data / "crashed.tar.gz", SETTINGS, tmp_path, monkeypatch)


def unpacked(archive, settings, tmp_path, monkeypatch):
    cluster = Crashed(archive, settings, tmp_path)
    shift_s = round(cluster.expected["time"] + 60 - time.time())
    monkeypatch.setattr(time, "time_ns", lambda real=time.time_ns: real() + shift_s * 10**9)
    cluster.clock = shifted_clock(tmp_path, shift_s)
    monkeypatch.setenv("PYTHONPATH", str(cluster.clock))
    try:
        yield cluster
    finally:
        cluster.scratch.stop()


async def assert_release_crashes(cluster, released, error):
    scratch = cluster.scratch
    variables = released | {"PYTHONPATH": f"{released['PYTHONPATH']}:{cluster.clock}"}
    scratch.environment = dict.fromkeys(NODES, variables)
    cluster.start()

    async def has_no_quorum():
        return len(scratch.dead()) >= 2

    await cluster.until("two nodes have exited", has_no_quorum)
    for node_id, code in scratch.dead().items():
        assert code == 70
        assert error in scratch.tail(node_id, 100)
    scratch.stop()
    scratch.environment = {}


@pytest.mark.parametrize("release", [V0_4], ids=str)
async def test_the_nodes_start_and_the_other_repair_and_its_incident_end(cluster, released):
    await assert_release_crashes(cluster, released, "KeyError: 'deletes/report/")
    cluster.start()
    start, ran = datetime.fromisoformat(cluster.expected["from_time"]), []
    worker = Worker(str(cluster.scratch.config), queues=["stays"])

    @worker.handler("work")
    async def work(context):
        ran.append((context.job, context.nominal_time))

    async with cluster.client() as client:
        client.timeout = PATIENCE_S
        await until_schema(cluster, client, SCHEMA, NODES)
        assert [job.name async for job in client.list_jobs()] == JOBS
        assert_same_jobs(output(cluster, "job", "export"), jobs_of(cluster.expected["jobs"]), V0_4)
        assert {run.name async for run in client.list_runs()} == set(cluster.expected["runs"])

        async def events():
            return sorted([run.event.kind.name async for run in client.list_runs("stays/events")])

        async def has_ended():
            repair = await client.repair_undone("stays/report", from_time=start, validate_only=True)
            return repair.complete and len(await events()) > 1

        assert await events() == ["BLOCKED"]
        serving = asyncio.create_task(worker.serve())
        try:
            await until(has_ended, within_s=4 * PATIENCE_S, every_s=1)
        finally:
            worker.drain()
            await serving
        assert await events() == ["BLOCKED", "UNBLOCKED"]
        await assert_same_state(cluster, client)

    hours = [start.replace(minute=0) + timedelta(hours=1 + each) for each in range(14 * 24)]
    assert sorted(ran) == [(job, hour) for job in JOBS[2:] for hour in hours]
    for hour in hours:
        assert ran.index(("stays/ingest", hour)) < ran.index(("stays/report", hour))
    assert not cluster.scratch.dead()
