"""Real shards hold their schema, open in the previous release, and are finalized together."""

from tests.release.test_held_upgrade import assert_release_restores_backup, held
from tests.release.test_sharded_upgrade import assert_same_states
from tests.support.cluster import PATIENCE_S
from tests.support.released import mixed, release, released, until_shards_use
from tests.support.shard_processes import ShardedCluster
from tests.support.upgrades import start_load, until_ready
from tocsin.shards import MoveState
from tocsin_node.core.command import SCHEMA

__all__ = ["held", "mixed", "release", "released"]


async def test_shards_hold_their_schema_and_are_finalized_together(held, release, released):
    cluster = ShardedCluster(held.scratch)
    async with held.client() as client:
        load = await start_load(held, client, released)

        async def roll(*node_ids, old):
            for node_id in node_ids:
                held.start_node(node_id, released=old)
                await until_ready(held, node_id)
                await cluster.until_whole(client)

        async def move(shard):
            begun = await client.move_namespaces(["default"], to=shard)
            assert (await client.wait_for_move(begun, timeout=PATIENCE_S)).state is MoveState.DONE
            await load.progress()

        await roll("n1", "n2", "n3", old=False)
        await move(await cluster.add_shard(client))
        await until_shards_use(held, client, release.schema, (0, 1))
        await assert_release_restores_backup(held, client, released)
        await roll("n1", old=True)
        assert_same_states(held)
        await roll("n1", old=False)
        assert await client.finalize_upgrade() == SCHEMA
        await move(await cluster.add_shard(client))  # It follows home, despite the variable.
        await until_shards_use(held, client, SCHEMA, (0, 1, 2))
        await load.audit()
