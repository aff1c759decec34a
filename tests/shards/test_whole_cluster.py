"""Status, metrics, tzdata and the dashboard's cluster page cover every shard."""

from datetime import UTC, datetime

import pytest
from prometheus_client import Gauge, generate_latest

from tests.service.test_tzdata import WEST, daily, pair, restart
from tests.support.api import create, until
from tests.support.shards import Sharded, sharded
from tests.support.web_cluster import web_cluster
from tocsin import FailedPrecondition, Job
from tocsin_node.core.command import SCHEMA, BeginExclusive, EndExclusive
from tocsin_node.core.movement import ExclusiveKind
from tocsin_node.monitoring.shard_label import ShardRegistry


def test_series_name_their_shard_only_in_a_sharded_cluster():
    shard = None
    registry = ShardRegistry(lambda: shard)
    Gauge("jobs", "", ["queue"], registry=registry).labels("mail").set(3)
    assert b'jobs{queue="mail"} 3.0' in generate_latest(registry)
    shard = 0
    for scraped in (registry, registry.restricted_registry(["jobs"])):
        assert b'jobs{queue="mail",shard="0"} 3.0' in generate_latest(scraped)


async def test_status_has_the_totals_and_alarms_of_all_shards(tmp_path):
    async with sharded(tmp_path, 3) as cluster, cluster.client() as client:
        for shard, namespace in enumerate("abc"):
            await cluster.place(namespace, shard)
            await client.create_job(Job(name=f"{namespace}/job", handler="h"))
        (await cluster.leader(1)).group.replica.alarms.add("disk", lambda: ["the disk is slow"])

        status = await client.cluster_status()
        assert (status.shard_count, status.job_count) == (3, 3)
        assert status.alarms == ("shard 1: the disk is slow",)

        await cluster.stop_shard(2)
        silent = "shard 2: its process on node n1 does not answer; see that node's log"
        assert silent in (await client.cluster_status()).alarms
        kinds = (await client.node_diagnostics(next(iter(client.nodes)), probe=True)).alarm_kinds
        assert (kinds["shard 1: the disk is slow"], kinds[silent]) == ("disk", "shards")


async def test_a_probe_reports_the_schema_of_the_shard_that_is_furthest_behind(tmp_path):
    async with sharded(tmp_path) as cluster, cluster.client() as client:
        states = [await cluster.state(shard) for shard in (0, 1)]
        states[1].schema = 6
        found = await client.node_diagnostics(next(iter(client.nodes)), probe=True)
        assert (found.schema, found.supported_schema) == (6, SCHEMA)


async def test_a_tzdata_update_reaches_every_shard_and_waits_for_a_backup(tmp_path, monkeypatch):
    old, new = pair("shards")
    monkeypatch.setattr("tocsin_node.fitness.installed_zones", lambda: old)
    async with sharded(tmp_path) as cluster, cluster.client() as client:
        for shard, namespace in enumerate("ab"):
            await cluster.place(namespace, shard)
            schedule = daily(datetime.now(UTC), WEST, 2, hours=5)
            await create(cluster.stubs(), f"{namespace}/job", **schedule)
        for group in cluster.shards.values():
            await restart(group, "n1", new)

        plan = [page async for page in client.plan_tzdata()]
        assert [move.job for page in plan for move in page.moves] == ["a/job", "b/job"]
        assert (await client.tzdata_status()).zoned_job_count == 2

        await cluster.execute(0, BeginExclusive(ExclusiveKind.BACKUP, "test", 60_000))
        with pytest.raises(FailedPrecondition, match="a backup is in progress"):
            await client.apply_tzdata()
        await cluster.execute(0, EndExclusive(ExclusiveKind.BACKUP, "test"))

        applied = await client.apply_tzdata()
        assert (applied.release, applied.change.total_count) == (new.release, 2)
        states = [await cluster.state(shard) for shard in (0, 1)]
        await until(lambda: not any(state.wide_active for state in states))
        status = await client.tzdata_status()
        assert (status.release, status.change.done_count) == (new.release, 2)
        assert status.change.end_time is not None
        assert states[0].moves.exclusive is None


async def test_the_cluster_page_lists_the_shards(tmp_path):
    async with web_cluster(tmp_path) as web:
        assert b"<h2>Shards</h2>" not in (await web.http("/cluster")).content
        cluster = Sharded(web.config)
        cluster.shards[0] = web.cluster
        await cluster.add_shard()
        try:
            await web.client.create_job(Job(name="billing/job", handler="h"))
            source = (await web.client.locate_namespaces(["billing"]))["billing"]
            move = await web.client.move_namespaces(["billing"], to=1 - source)
            await web.client.wait_for_move(move, timeout=20)
            page = (await web.http("/cluster")).content.decode()
            assert "Shard 1" in page
            assert f"{source} to {1 - source}" in page
            assert "Unavailable" not in page
        finally:
            await cluster.shards[1].stop()
        assert "Unavailable" in (await web.http("/cluster")).content.decode()
