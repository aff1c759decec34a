"""The runbook for an entry that raises, on real nodes whose code keeps the bug throughout."""

import json
import re
from datetime import timedelta

import pytest

from tests.support.cluster import PATIENCE_S, SETTINGS
from tests.support.shard_processes import ShardedCluster
from tocsin import Every, Job
from tocsin_node.verify.scratch import Scratch

# An ordinary pause would reach this rule too, because it first fires the times that are due.
BUG = """
from tocsin_node.core.rules.kernel import occurrences
def decide(state, job, *rest, sound=occurrences._decide):
    if job.name == "bravo/odd":
        raise KeyError("planted")
    return sound(state, job, *rest)
occurrences._decide = decide
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "bug").mkdir()
    (tmp_path / "bug/sitecustomize.py").write_text(BUG)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "bug"))
    scratch = Scratch(tmp_path, ["n1"], SETTINGS)
    try:
        yield ShardedCluster(scratch)
    finally:
        scratch.stop()


def ticking(name):
    every = Every(timedelta(seconds=1))
    return Job(
        name=name, handler="h", schedules=[every], misfire_policy="ALL", overlap_policy="ALLOW"
    )


def succeed(cluster, *arguments):
    done = cluster.tocsin(*map(str, arguments))
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("sharded", [False, True], ids=["held schema", "shards"])
async def test_a_cluster_recovers_from_an_entry_that_raises(cluster, tmp_path, sharded):
    scratch, data, file = cluster.scratch, tmp_path / "data", tmp_path / "rescued.tocsin"
    scratch.environment["n1"] = {} if sharded else {"TOCSIN_HOLD_SCHEMA": "13"}
    cluster.start()
    async with cluster.client() as client:
        client.timeout = PATIENCE_S
        await client.create_job(ticking("alpha/tick"))
        await client.create_job(ticking("bravo/tick"))
        if sharded:
            move = await client.move_namespaces(["bravo"], to=await cluster.add_shard(client))
            await client.wait_for_move(move, timeout=PATIENCE_S)
        await client.create_job(ticking("bravo/odd"))

    async def has_stopped():
        return "node stopped" in scratch.tail("n1", 100)

    await cluster.until("the node stops", has_stopped)
    scratch.stop()
    line = r"node stopped: .* Fire of .*bravo/odd.*failed-entry.md.* --before (\S+)"
    before = re.search(line, scratch.tail("n1", 200))[1]
    assert before.startswith("1:") == sharded
    done = succeed(
        cluster, "backup", "extract", data / "n1", file, "--before", before, "-o", "json"
    )
    assert "fails at Fire of bravo/odd\n" in done.stderr
    assert any("bravo/odd" in each["names"] for each in json.loads(done.stdout)["leftOut"])
    for folder in [data / "n1", *data.glob("n1.shard-*")]:
        folder.rename(tmp_path / f"old-{folder.name}")
    succeed(cluster, "restore", file, "--safe-mode")

    cluster.start()
    async with cluster.client() as client:
        client.timeout = PATIENCE_S

        async def runs():
            return {run.name async for run in client.list_runs()}

        async def others_fire():
            return {name.rpartition("/")[0] for name in await runs() - restored} == {
                "alpha/tick",
                "bravo/tick",
            }

        await cluster.until_whole(client)
        restored = await runs()
        assert "safe mode" in cluster.tocsin("cluster", "status").stdout
        await client.pause_job("bravo/odd", hold=True)
        assert await runs() == restored
        succeed(cluster, "cluster", "resume", "--yes")
        await cluster.until("the other jobs fire", others_fire)
        assert [(each.name, each.paused) async for each in client.list_queues()] == [
            ("default", False)
        ]
        assert [each.fault_count for each in await client.audit_jobs()] == [0, 0, 0]
        await client.delete_job("bravo/odd")
