"""Kills, snapshots, stops and moves while the archive waits for a backlog."""

import contextlib

import pytest

from tests.archive.test_archive_faults import (  # noqa: F401 - a fixture
    JOB,
    ON,
    _hurried,
    addresses,
    holds,
    results_in,
    until,
    working,
)
from tests.archive.test_postponed import endless  # noqa: F401 - a fixture
from tests.support import api
from tests.support.cluster import SETTINGS, ProcessCluster
from tests.support.shards import sharded
from tests.support.spanning import move
from tocsin import Job
from tocsin_node.archive import archive
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import Unavailable
from tocsin_node.verify.scratch import Scratch

NODE = """
import runpy
from tocsin_node.archive import archive, backlog, postponed

archive.NICENESS = 0
if {waits}:
    backlog.LATE_MS, backlog.LATE_RUNS_MIN = 0, 1
    backlog.CALM_MS = postponed.WAIT_MS_MAX = 10**9
runpy.run_module("tocsin_node", run_name="__main__")
"""


def rows_of(folder, sql):
    with contextlib.closing(Database(folder)) as file, contextlib.suppress(Unavailable):
        return file.run(lambda _: file.sql.execute(sql).fetchall())
    return []


def archived_in(folder):
    """Leaves out the runs that were imported from memory, since those follow a gap."""
    return dict(results_in(rows_of(folder, "SELECT record FROM runs WHERE NOT is_imported")))


async def test_killing_every_node_during_the_wait_leaves_no_gap(tmp_path):
    nodes = ["n1", "n2", "n3"]
    settings = SETTINGS.replace("raft: {", "raft: {snapshot_every: 1MiB, ")
    scratch = Scratch(tmp_path, nodes, settings.replace("3s", "60s") + ON)
    cluster, folders = ProcessCluster(scratch), [tmp_path / f"data/{n}.archive" for n in nodes]

    def is_whole(folder):
        has_no_gap = rows_of(folder, "SELECT count(*) FROM spans") == [(1,)]
        return has_no_gap and archived_in(folder) == results

    def start(*, waits):
        program = NODE.format(waits=waits)
        for node in nodes:
            scratch.start(node, ["-c", program, "--node", node, "-c", str(scratch.config)])
        cluster.until_listening(*nodes)

    try:
        start(waits=True)
        async with working(str(scratch.config)) as (client, execute):
            before_snapshot = set(await execute(3))
            for number in range(25):
                payload = Job.json(text=f"{number:02}" * 25_000)
                await client.apply_job(Job(name=f"big/j{number}", handler="h", payload=payload))
            await until(lambda: all(": snapshot at entry" in scratch.tail(n, 999) for n in nodes))
            await until(lambda: all(set(archived_in(each)) == before_snapshot for each in folders))
            results = await execute(3)
            await client.apply_job(Job(name="team/last", handler="h"))
        last = "SELECT 1 FROM definitions WHERE job = 'team/last'"
        await until(lambda: all(rows_of(each, last) for each in folders))
        for node in nodes:
            scratch.kill(node)
        assert [set(archived_in(each)) for each in folders] == [before_snapshot] * 3
        start(waits=False)
        await until(lambda: all(map(is_whole, folders)))
    finally:
        scratch.stop()


@pytest.mark.usefixtures("endless")
@pytest.mark.parametrize("is_stuck", [False, True])
async def test_a_snapshot_waits_for_the_postponed_runs_but_not_for_ever(
    tmp_path, monkeypatch, is_stuck
):
    monkeypatch.setattr(archive, "CATCH_UP_S", 0.1 if is_stuck else 600)
    config = api.config(tmp_path, more=ON)
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        group = cluster.servers["n1"].group
        results, snapshots = await execute(3), group.engine._parts.snapshots
        async with group.archive._changing:
            for _ in range(2):  # The second is due while the first waits.
                snapshots._checkpoint(group.engine.applied_index, group.replica.state.term)
                await until(lambda: not snapshots.copying)
            if is_stuck:
                await until(lambda: snapshots.newest)
                return
            await execute(1)
            assert (snapshots.newest, snapshots._thread_tasks) == (None, 0)
        await until(lambda: snapshots.newest)
        ((index,),) = rows_of(config.archive_dir("n1"), "SELECT to_index FROM spans")
        assert index >= snapshots.newest.at
        assert set(list(results)[:3]) <= set(archived_in(config.archive_dir("n1")))


@pytest.mark.usefixtures("endless")
async def test_a_clean_stop_writes_the_postponed_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "STOP_POSTPONED_S", 120)
    config = api.config(tmp_path, more=ON)
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        results = await execute(3)
        assert cluster.servers["n1"].group.archive.has_postponed_runs
    assert archived_in(config.archive_dir("n1")) == results


@pytest.mark.usefixtures("endless")
async def test_a_move_ends_the_wait_of_its_source(tmp_path):
    async with sharded(tmp_path, more=ON) as cluster:
        await cluster.place("team", 1)
        source = (await cluster.leader(1)).group
        async with working(addresses(cluster.shards[0])) as (_, execute):
            results = await execute(2)
        assert source.archive.has_postponed_runs
        await move(cluster, "team", 0)
        target = (await cluster.leader(0)).group
        await until(lambda: holds(target, results))
