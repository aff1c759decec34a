"""A job that a prune removes keeps its archived runs, until they are erased on purpose."""

import contextlib
import shutil

import pytest

from tests.archive.test_archive_faults import (  # noqa: F401 - a fixture
    JOB,
    ON,
    _hurried,
    addresses,
    holds,
    until,
    working,
)
from tests.features.test_archived_runs import cluster as cluster  # noqa: PLC0414 - a fixture
from tests.features.test_archived_runs import exported, job, listed, ran
from tests.features.test_archived_runs import settings as settings  # noqa: PLC0414 - a fixture
from tests.support import api
from tests.support.bounds import lowered
from tests.support.machine import Machine
from tests.support.shards import sharded
from tests.support.spanning import move, names, user
from tests.support.web_cluster import web_cluster
from tests.support.web_steps import tocsin
from tocsin import AlreadyExists, NotFound
from tocsin_node.archive.records import Unavailable
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.server import Server
from tocsin_node.service.history import reading


@pytest.fixture
def _patient(monkeypatch):
    for limit in "WITHIN_S", "REQUIRED_WITHIN_S":  # A busy machine starts processes slowly.
        monkeypatch.setattr(reading, limit, api.DEADLINE_S)


async def has_rows(group, table, count):
    with contextlib.suppress(Unavailable):
        found = await group.archive.query(f"SELECT count(*) FROM {table}", (), 10)  # noqa: S608
        return found.rows == [(count,)]


async def test_pruned_runs_stay_readable_through_a_rollback_until_the_name_is_deleted(cluster):
    client, ended = cluster.client, []
    for key in "first", "second":
        ended += [await ran(cluster, key=key, text=key), await ran(cluster)]
        await client.delete_job("red/a", keep_archived_runs=True)
        for is_back in False, True:
            if is_back:
                await client.create_job(job("red/a"))
            await cluster.advance(10)
            for parent in "", "red", "red/a":
                assert await listed(cluster, parent) == ended[::-1]
                assert (await exported(cluster, parent))[0] == ended
            assert (await client.get_run(ended[0], with_archived=True)).result == b'"first"'
            assert (await client.get_by_key("red/a", key, with_archived=True)).name == ended[-2]
            assert (await client.count_losses(["red/a"]))["red/a"].archived_run_count == len(ended)
    await client.delete_job("red/a", keep_archived_runs=True)
    with pytest.raises(NotFound):
        await client.delete_job("red/a", keep_archived_runs=True)
    for _ in range(2):
        await client.delete_job("red/a", request_id="erase", keep_archived_runs=False)
    assert (await client.count_losses(["red/a"]))["red/a"].archived_run_count == 0
    with pytest.raises(NotFound):
        await client.delete_job("red/a", keep_archived_runs=False)
    await client.create_job(job("red/a"))
    assert await listed(cluster) == []


async def test_deleting_a_live_job_also_erases_the_runs_of_its_pruned_predecessor(cluster):
    name = await ran(cluster)
    await cluster.client.delete_job("red/a", keep_archived_runs=True)
    await cluster.client.create_job(job("red/a"))
    with pytest.raises(AlreadyExists, match="has jobs"):
        await cluster.client.erase_history("red")
    assert await listed(cluster) == [name]
    await cluster.client.delete_job("red/a", keep_archived_runs=False)
    assert await listed(cluster) == []


@pytest.mark.parametrize("settings", ["\narchive: {enabled: true, retention: 1m}"])
async def test_pruned_runs_expire(cluster):
    name = await ran(cluster)
    await cluster.client.delete_job("red/a", keep_archived_runs=True)
    await cluster.advance(50)
    assert await listed(cluster) == [name]
    await cluster.advance(20)

    async def has_expired():
        return not await listed(cluster)

    await until(has_expired)


@pytest.mark.parametrize("settings", [""])
async def test_without_an_archive_a_pruned_job_is_not_found(cluster):
    await cluster.client.delete_job("red/a", keep_archived_runs=True)
    with pytest.raises(NotFound):
        await cluster.client.delete_job("red/a", keep_archived_runs=False)


def test_at_the_bound_the_namespace_with_the_most_pruned_jobs_loses_its_oldest():
    m = Machine()
    m.done(c.UseSchema(9))
    with lowered({"store.removed.REMOVED_MAX": 3}):
        for name in "small/a", "big/a", "big/b", "big/c":
            m.create(name)
            m.done(c.DeleteJob(m.request(), name, 0, True, keep_archived_runs=True))
    removed = snapshot.restore(snapshot.snapshot(m.state)).removed
    assert [each.name for each in removed.rows(["small", "big"])] == ["small/a", "big/b", "big/c"]
    assert removed.count == 3


@pytest.mark.usefixtures("_patient")
async def test_a_node_that_missed_a_prune_keeps_the_runs_and_one_that_missed_erasing_erases(
    tmp_path,
):
    config = api.config(tmp_path, 3, more=ON)

    async def while_down(change, *, loses_file=False):
        node = (await cluster.followers())[0]
        snapshots = cluster.servers[node].group.engine._parts.snapshots
        if loses_file:  # Without a snapshot, replaying the log would fill the new file.
            snapshots._start_now()
            await until(lambda: snapshots.newest)
        await cluster.stop_node(node)
        if loses_file:
            shutil.rmtree(config.archive_dir(node))
        await change()
        cluster.servers[node] = Server(config, node, on_fatal=cluster.fatal.append)
        await cluster.servers[node].start()
        return cluster.servers[node].group

    async with api.running(config) as cluster, working(addresses(cluster)) as (client, execute):
        results = await execute(3)
        for server in cluster.servers.values():
            await until(lambda server=server: holds(server.group, results))
        group = await while_down(lambda: client.delete_job(JOB.name, keep_archived_runs=True))
        await until(lambda: has_rows(group, "gone WHERE is_swept = 2", 1))
        assert await holds(group, results)
        group = await while_down(client.cluster_status, loses_file=True)
        await until(lambda: has_rows(group, "gone WHERE is_swept = 2", 1))
        await until(lambda: holds(group, results))
        await while_down(lambda: client.erase_history("team"))
        for server in cluster.servers.values():
            for table in "runs", "definitions":
                await until(lambda server=server, table=table: has_rows(server.group, table, 0))


@pytest.mark.usefixtures("_patient")
async def test_pruned_runs_move_with_their_namespace(tmp_path):
    async with sharded(tmp_path, more=ON) as cluster:
        caller = user(cluster)
        await cluster.place("a", 1)
        await caller.create("a/j")
        name = await caller.trigger("a/j")
        await caller.call("DeleteJob", name="a/j", cancel_active_runs=True, keep_archived_runs=True)
        for shard in 0, 1:
            await move(cluster, "a", shard)
            source = (await cluster.leader(1 - shard)).group
            assert await source.archive.flush(api.DEADLINE_S)  # Until then, lists report a gap.
            assert await names(caller, "ListRuns", "runs", with_archived=True) == [name]
            assert (await caller.call("GetRun", name=name, with_archived=True)).run.archived
            await until(lambda source=source: not source.replica.state.removed.count)
        await caller.call("DeleteJob", name="a/j")
        assert await names(caller, "ListRuns", "runs", with_archived=True) == []
        await until(lambda: has_rows(source, "runs", 0))


@pytest.mark.usefixtures("_patient")
async def test_a_full_offboarding_after_one_that_kept_the_jobs_erases_all_history(tmp_path):
    async with web_cluster(tmp_path, secured=True, web=False, more=ON) as web:
        client, group = web.teams.admin, web.teams.server.group
        for name in "red/kept", "red/pruned", "blue/pruned":
            await web.teams.root.create(name)
            await client.cancel_runs([(await client.trigger(name)).name])
            if name.endswith("pruned"):
                await client.delete_job(name, keep_archived_runs=True)
        await tocsin(web, "access offboard red --keep-jobs --yes")
        assert "red/pruned/" in await tocsin(web, "run list red/pruned")
        assert "erase the archived" in await tocsin(web, "access offboard red --yes")
        await until(lambda: has_rows(group, "runs", 1))
        await until(lambda: has_rows(group, "definitions WHERE namespace = 'red'", 0))
        assert await has_rows(group, "definitions", 2)
        assert not await client.erase_history("red", validate_only=True)
        await tocsin(web, "job delete blue/pruned --erase")
        await until(lambda: has_rows(group, "runs", 0))
