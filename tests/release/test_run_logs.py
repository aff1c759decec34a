"""Released nodes store no logs."""

from tests.support.cluster import SETTINGS
from tests.support.released import MixedCluster
from tocsin import Job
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
