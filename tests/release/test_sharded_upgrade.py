"""Three nodes with shards are upgraded under load, and an upgraded cluster gets its first shard."""

import json
from contextlib import suppress
from itertools import pairwise

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.released import BELOW_FLOOR, V0_2, V0_3, newest_release_in_ci, until_shards_use
from tests.support.shard_processes import ShardedCluster
from tests.support.upgrades import (
    assert_release_refuses,
    assert_release_stays_out,
    start_load,
    start_release,
    until_ready,
    until_schema,
)
from tocsin import ApiError, Job
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.shards import MoveState
from tocsin_node.core.command import SCHEMA

SHARDS = (0, 1)


async def make_leaders(cluster, client, *node_ids):
    """One node for each shard."""

    async def lead():
        with suppress(ApiError):
            leaders = [shard.leader_id for shard in await client.list_shards()]
            for shard, now, wanted in zip(SHARDS, leaders, node_ids, strict=True):
                if now != wanted:
                    await client.transfer_leadership(wanted, shard=shard)
            return leaders == list(node_ids)

    await cluster.until(f"{node_ids} lead", lead)


def assert_same_states(cluster):
    findings = json.loads(cluster.tocsin("doctor", "-o", "json").stdout)["findings"]
    levels = [each["level"] for each in findings if each["check"] == "states"]
    assert levels == ["ok"] * len(SHARDS) * len(cluster.scratch.node_ids), findings


async def move(load):
    """Moves the namespace of the load to the other shard."""
    client = load.client
    target = 1 - (await client.locate_namespaces(["default"]))["default"]
    begun = await client.move_namespaces(["default"], to=target)
    ended = await client.wait_for_move(begun, timeout=PATIENCE_S)
    assert ended.state is MoveState.DONE, ended
    await load.progress()


async def test_shards_are_upgraded_node_by_node_and_moves_continue(mixed, release, released):
    cluster = ShardedCluster(mixed.scratch)
    start_release(mixed, release)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        await cluster.add_shard(client)
        load = await start_load(mixed, client, released)

        async def restart(node_id, *, old=False):
            mixed.start_node(node_id, released=old)
            await until_ready(mixed, node_id)
            await cluster.until_whole(client)

        await restart("n1")
        await make_leaders(cluster, client, "n1", "n3")
        for _ in SHARDS:  # from each release's leader to the other's
            await move(load)
        await restart("n1", old=True)  # The way back is still open.
        await restart("n1")
        await restart("n2")
        await until_shards_use(mixed, client, release.schema, SHARDS)
        assert_same_states(mixed)

        await restart("n3")
        await move(load)  # as soon as the shards can switch
        await until_shards_use(mixed, client, SCHEMA, SHARDS)
        await load.audit()
        assert_same_states(mixed)
        assert_release_refuses(mixed, "n1")


@newest_release_in_ci(BELOW_FLOOR[BELOW_FLOOR.index(V0_3) :], also=[V0_3])  # the first with shards
async def test_killed_shards_start_on_the_current_code_and_moves_continue(mixed, release, released):
    scratch, cluster = mixed.scratch, ShardedCluster(mixed.scratch)
    start_release(mixed, release)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        await until_schema(mixed, client, release.schema, scratch.node_ids)
        await cluster.add_shard(client)
        load = await start_load(mixed, client, released)
        await move(load)
        await make_leaders(cluster, client, "n1", "n1")
        scratch.kill("n3")  # It lags in both shards.
        await load.progress()
        scratch.kill("n1")
        scratch.kill("n2")

        mixed.start_node("n2", released=False)
        mixed.start_node("n3", released=False)
        await load.progress()
        mixed.start_node("n1", released=False)  # The old leader returns last.
        await until_shards_use(mixed, client, SCHEMA, SHARDS)
        await cluster.until_whole(client)
        await move(load)
        await load.audit()
        assert_same_states(mixed)

        await assert_release_stays_out(mixed, release, "n1")
        await cluster.until_whole(client)
        assert_same_states(mixed)


@pytest.mark.parametrize("release", [V0_2], ids=str)
async def test_a_cluster_from_before_shards_is_split_under_load(mixed, release):
    scratch, nodes, cluster = mixed.scratch, mixed.scratch.node_ids, ShardedCluster(mixed.scratch)
    start_release(mixed, release)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        await until_schema(mixed, client, release.schema, nodes)
        await client.create_job(Job(name="old", handler="h"))
        scratch.stop()
        for node_id in nodes:
            mixed.start_node(node_id, released=False)
        load = await start_load(mixed, client, {})

        await cluster.add_shard(client)
        assert not scratch.dead()
        assert [set(cluster.pids(node_id)) for node_id in nodes] == [{0, 1}] * 3
        away = sorted(absence(scratch.tail(node_id, 10_000)) for node_id in nodes)
        assert all(back < next_stop for (_, back), (next_stop, _) in pairwise(away))

        await client.apply_access(AccessPolicy(namespaces=[NamespacePolicy("fresh", ["fresh"])]))
        await client.create_job(Job(name="fresh/job", handler="h", queue="fresh"))
        assert await client.locate_namespaces(["default", "fresh"]) == {"default": 0, "fresh": 1}
        assert (await client.get_job("old")).handler == "h"
        await load.audit()


def absence(log):
    """When a node stopped to become a supervisor, and when it served again."""
    lines = log.splitlines()
    return tuple(
        next(line.split()[0] for line in lines if text in line)
        for text in ("restarts to run one process", "shard-0 tocsin_node: serving")
    )
