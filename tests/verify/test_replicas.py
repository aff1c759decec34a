"""The final comparison of replicas detects a diverged and a stuck node."""

import itertools
from functools import partial

import pytest

from tocsin import ApiError, Job
from tocsin_node.verify.checker import replicas_agree
from tocsin_node.verify.cluster import Cluster, DrillFailed
from tocsin_node.verify.drill import SETTINGS
from tocsin_node.verify.history import Bounds, History, ReplicaState
from tocsin_node.verify.replicas import final_states, read_digest, read_index

# A node with a bug: it stores one payload differently from the other nodes.
DIVERGING_NODE = """
import runpy
from tocsin_node.replica import Replica
apply = Replica.apply
Replica.apply = lambda self, index, stamp, payloads: apply(
    self, index, stamp, [each.replace(b"original", b"modified") for each in payloads]
)
runpy.run_module("tocsin_node", run_name="__main__")
"""


async def failures(read, leader="n1", nodes=("n1", "n2", "n3"), **options):
    replicas = await final_states(read, leader, nodes, **options)
    return list(replicas_agree(History(0, Bounds(0), replicas=replicas)))


@pytest.mark.slow
async def test_real_nodes_that_are_stuck_or_diverged_are_detected(tmp_path):
    cluster = Cluster(tmp_path, ["n1", "n2", "n3"], SETTINGS, relayed=True)
    digest, index = (
        partial(read_digest, cluster.client, tmp_path),
        partial(read_index, cluster.client),
    )
    async with cluster.up([], 0):
        assert await failures(digest, await cluster.leader()) == []

        await cluster.relay.cut([("n1", "n3"), ("n2", "n3"), ("n3", "n1"), ("n3", "n2")])
        await cluster.leader(not_one_of=["n3"])
        await cluster.client.create_job(Job(name="job", handler="h", payload=b'"original"'))
        leader = await cluster.leader(not_one_of=["n3"])
        assert await failures(digest, leader, ["n1", "n2"]) == []
        for read in (digest, index):
            (failure,) = await failures(read, leader, timeout_s=0.5)
            assert failure.startswith("n3 is stuck at index")

        cluster.kill("n3")
        await cluster.relay.cut([])
        cluster.start(
            "n3", ["-c", DIVERGING_NODE, "--node", "n3", "-c", str(cluster.config_of("n3"))]
        )
        (failure,) = await failures(digest, leader)
        assert failure.startswith(f"n3 differs from leader {leader} at index")


async def test_a_node_that_does_not_respond_fails_the_check():
    async def read(node):
        if node == "n2":
            raise ApiError("no response", reason="UNAVAILABLE")
        return ReplicaState(node, 7, "digest")

    assert await failures(read, timeout_s=0) == [
        "n2 is running but did not return its state: no response"
    ]


async def test_a_growing_log_allows_comparing_indexes_but_not_digests():
    indexes = itertools.count()

    async def read(digest, node):
        return ReplicaState(node, next(indexes), digest)

    assert await failures(partial(read, ""), "n3") == []
    with pytest.raises(DrillFailed, match="same log index"):
        await failures(partial(read, "digest"), timeout_s=0)
