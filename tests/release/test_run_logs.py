"""Run logs with released nodes and workers."""

import pytest

from tests.support.cluster import PATIENCE_S, SETTINGS
from tests.support.released import V0_6, V0_7, MixedCluster, until_shards_use
from tests.support.shard_processes import ShardedCluster
from tests.support.upgrades import until_ready
from tests.support.web_cluster import with_web
from tocsin import Job
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place
from tocsin_node.verify.scratch import Scratch


async def test_a_released_node_provides_the_excerpt(tmp_path, released):
    cluster = MixedCluster(Scratch(tmp_path, ["n1"], SETTINGS), released)
    try:
        cluster.start_node("n1", released=True)
        cluster.scratch.start_worker("w1", slots=1)
        async with cluster.client() as client:
            await cluster.leader(client)
            await client.create_job(
                Job(name="a", handler="shell", payload=b'{"command": "seq 9000"}')
            )
            run = await client.trigger("a")
            (chunk,) = [chunk async for chunk in client.read_log(run.name, follow=True)]
        assert (chunk.excerpt, chunk.data[-5:]) == (True, b"9000\n")
        cluster.scratch.processes["w1"].terminate()
        assert cluster.scratch.processes["w1"].wait(60) == 0
        assert "run logs" not in cluster.scratch.tail("w1")
    finally:
        cluster.scratch.stop()


WORKER = """
import sys
from tocsin import Worker
from tocsin._transport.web import WebClient

config, name = sys.argv[1:]
if name == "api-only":
    del WebClient.post_any
worker = Worker(config)
worker.add_handler(name, lambda context: print(context.run))
worker.run()
"""


@pytest.mark.parametrize("release", [V0_6, V0_7], ids=str)
async def test_short_logs_arrive_during_an_upgrade_and_from_shards(mixed, released):
    scratch, config = mixed.scratch, mixed.scratch.config
    config.write_text(with_web(config.read_text()))
    scratch.credentials = secure_in_place(config)
    scratch.environment["old"] = released

    async def logs_arrive(*workers):
        for name in workers:
            if name not in scratch.processes:
                scratch.start(name, ["-c", WORKER, str(config), name])
                await client.create_job(Job(name=name, handler=name))
            runs = await client.trigger_many([name] * 3)
            await client.wait_for_runs(runs, check=True)
            for run in runs:

                async def is_stored(run=run.name):
                    chunks = [bytes(chunk) async for chunk in client.read_log(run)]
                    return b"".join(chunks) == f"{run}\n".encode()

                await mixed.until(f"{run.name} has its log", is_stored)

    for node_id in scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    async with mixed.client() as client:
        client.timeout = PATIENCE_S
        for node_id, worker in ("n1", "new"), ("n2", "another"):
            await until_ready(mixed, node_id)
            await client.transfer_leadership(node_id)
            await logs_arrive(worker)
        mixed.start_node("n1", released=False)
        await until_shards_use(mixed, client, SCHEMA, [0])
        await logs_arrive("old", "api-only")
        await ShardedCluster(scratch).add_shard(client)
        await client.wait_for_move(await client.move_namespaces(["default"], to=1))
        await logs_arrive("old", "api-only")
