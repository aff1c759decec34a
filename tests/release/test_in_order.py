"""`in_order` and keys with a placeholder, between release 0.8.0 and the current code."""

import asyncio

import pytest

from tests.support.cluster import PATIENCE_S, running
from tests.support.released import V0_8, python, until_shards_use
from tests.support.upgrades import make_leader
from tocsin import AsyncClient, FailedPrecondition
from tocsin_node.core.command import SCHEMA

pytestmark = pytest.mark.parametrize("release", [V0_8], ids=str)

KEYED = {"handler": "h", "params": {"account": {}}, "concurrency_key": "a-{{param.account}}"}
EDIT = """
import sys
from tocsin import Client

with Client(sys.argv[1]) as client:
    client.update_job("post", priority=9)
"""


async def test_an_edit_by_a_released_client_keeps_the_policy(released, tmp_path):
    with running(tmp_path, 1) as cluster:
        config = str(cluster.scratch.config)
        async with AsyncClient(config, timeout=PATIENCE_S) as client:
            await until_shards_use(cluster, client, SCHEMA, [0])
            await client.apply_job("post", overlap="in_order", **KEYED)
            await asyncio.to_thread(python, released, "-c", EDIT, config)
            job = await client.get_job("post")
    assert (job.priority, job.overlap_policy) == (9, "IN_ORDER")
    assert job.concurrency_key == KEYED["concurrency_key"]


async def test_both_wait_until_every_node_is_upgraded(mixed, release):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id != "n3")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await client.apply_job("plain", handler="h")
        for leader in "n1", "n3":
            await make_leader(mixed, client, leader)
            for overlap in "in_order", "allow":
                with pytest.raises(FailedPrecondition) as refusal:
                    await client.apply_job("post", overlap=overlap, **KEYED)
                assert refusal.value.reason == "SCHEMA_TOO_OLD"
