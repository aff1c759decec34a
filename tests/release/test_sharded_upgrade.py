"""A sharded cluster of a release is upgraded node by node, while its client and worker run."""

import json
from contextlib import suppress

from tests.support.cluster import PATIENCE_S
from tests.support.load import Load
from tests.support.released import RELEASES, newest_release_in_ci, until_shards_use
from tests.support.shard_processes import ShardedCluster
from tests.support.upgrades import assert_release_refuses, until_ready
from tocsin import ApiError
from tocsin.shards import MoveState
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place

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


@newest_release_in_ci(RELEASES[2:])
async def test_shards_are_upgraded_under_load_and_moves_continue(mixed, release, released):
    scratch, cluster = mixed.scratch, ShardedCluster(mixed.scratch)
    config = scratch.config
    config.write_text(config.read_text().replace("runs_per_job: 1000", "runs_per_job: 10000"))
    scratch.credentials = secure_in_place(config)
    for node_id in scratch.node_ids:
        mixed.start_node(node_id, released=True)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        await cluster.add_shard(client)
        load = Load(mixed, client)
        await load.start(released | {"TOCSIN_ENDPOINTS": str(config)})

        async def restart(node_id, *, old=False):
            mixed.start_node(node_id, released=old)
            await until_ready(mixed, node_id)
            await cluster.until_whole(client)

        async def move():
            target = 1 - (await client.locate_namespaces(["default"]))["default"]
            begun = await client.move_namespaces(["default"], to=target)
            ended = await client.wait_for_move(begun, timeout=PATIENCE_S)
            assert ended.state is MoveState.DONE, ended
            await load.progress()

        await restart("n1")
        await make_leaders(cluster, client, "n1", "n3")
        for _ in SHARDS:  # from each release's leader to the other's
            await move()
        await restart("n1", old=True)  # The way back is still open.
        await restart("n1")
        await restart("n2")
        await until_shards_use(mixed, client, release.schema, SHARDS)
        assert_same_states(mixed)

        await restart("n3")
        await move()  # as soon as the shards can switch
        await until_shards_use(mixed, client, SCHEMA, SHARDS)
        await load.audit()
        assert_same_states(mixed)
        assert_release_refuses(mixed, release, "n1")
