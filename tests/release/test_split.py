"""A running cluster of 0.2.0 is upgraded and then split, while one client and one worker run."""

from itertools import pairwise

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.load import Load
from tests.support.released import V0_2
from tests.support.shard_processes import ShardedCluster
from tests.support.upgrades import assert_release_refuses, until_ready, until_schema
from tocsin import FailedPrecondition, Job
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place


@pytest.mark.parametrize("release", [V0_2], ids=str)
async def test_a_released_cluster_is_upgraded_and_split_under_load(mixed, release, released):
    scratch, nodes, cluster = mixed.scratch, mixed.scratch.node_ids, ShardedCluster(mixed.scratch)
    config = scratch.config
    config.write_text(config.read_text().replace("runs_per_job: 1000", "runs_per_job: 10000"))
    scratch.credentials = secure_in_place(config)
    for node_id in nodes:
        mixed.start_node(node_id, released=True)
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        load = Load(mixed, client)
        await load.start(released | {"TOCSIN_ENDPOINTS": str(config)})
        for node_id in nodes:
            with pytest.raises(FailedPrecondition, match="too old"):
                await client.add_shard(port_offset=cluster.free_offset())
            mixed.start_node(node_id, released=False)
            await until_ready(mixed, node_id)
            await cluster.until_whole(client)
        await until_schema(mixed, client, SCHEMA, nodes)

        await cluster.add_shard(client)
        assert not scratch.dead()
        assert [set(cluster.pids(node_id)) for node_id in nodes] == [{0, 1}] * 3
        away = sorted(absence(scratch.tail(node_id, 10_000)) for node_id in nodes)
        assert all(back < next_stop for (_, back), (next_stop, _) in pairwise(away))

        await client.apply_access(AccessPolicy(namespaces=[NamespacePolicy("fresh", ["fresh"])]))
        await client.create_job(Job(name="fresh/job", handler="h", queue="fresh"))
        assert await client.locate_namespaces(["default", "fresh"]) == {"default": 0, "fresh": 1}
        await load.audit()
        assert_release_refuses(mixed, release, "n1")


def absence(log):
    """When a node stopped to become a supervisor, and when it served again."""
    lines = log.splitlines()
    return tuple(
        next(line.split()[0] for line in lines if text in line)
        for text in ("restarts to run one process", "shard-0 tocsin_node: serving")
    )
