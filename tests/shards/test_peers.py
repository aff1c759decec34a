"""Internal calls between shards, and who may make them."""

import grpc
import msgspec
import pytest

from tests.support.api import refusal
from tests.support.shards import sharded
from tocsin.v1 import cluster_pb2
from tocsin_node.admission import RequestError
from tocsin_node.api.peers import CALL_PATH
from tocsin_node.core.command import EnableAuth, SetShardState
from tocsin_node.core.result import Reason
from tocsin_node.core.sharding import ShardState
from tocsin_node.security import certs, node_proof
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS
from tocsin_node.shards.procedures import Procedure

WHO = Procedure("who", str, str)


async def test_a_procedure_runs_at_the_leader_also_when_a_process_is_down(tmp_path):
    async with sharded(tmp_path, nodes=3, secured=True) as cluster:
        other = cluster.shards[1]
        for node_id, server in other.servers.items():

            async def who(text, node_id=node_id):
                return f"{text} {node_id}"

            server.shards.procedures.add(WHO, who)
        for server in cluster.shards[0].servers.values():
            assert await server.shards.peers.call(1, WHO, "I am") == f"I am {await other.leader()}"

        stopped = await other.leader()
        await other.stop_node(stopped)
        peers = cluster.shards[0].servers[stopped].shards.peers
        assert await peers.call(1, WHO, "now", timeout_s=20) == f"now {await other.leader()}"


async def test_commands_calls_and_errors_cross_shards(tmp_path):
    async with sharded(tmp_path) as cluster:
        peers = (await cluster.leader(1)).shards.peers
        assert (await peers.execute(0, SetShardState(1, ShardState.ACTIVE))).repeated
        unknown = await peers.execute(0, SetShardState(7, ShardState.ACTIVE))
        assert unknown.reason is Reason.SHARD_NOT_FOUND
        with pytest.raises(RequestError, match="may not propose"):
            await peers.execute(0, EnableAuth())

        status = METHODS["/tocsin.v1.ClusterService/GetStatus"]
        context = CallContext(lambda: 10, None)
        answer = await peers.forward(0, status, cluster_pb2.GetStatusRequest(), context)
        assert cluster_pb2.GetStatusResponse.FromString(answer).leader_id == "n1"

        await cluster.stop_shard(0)
        with pytest.raises(RequestError, match="SHARD_UNAVAILABLE: shard 0 is unavailable"):
            await peers.forward(0, status, cluster_pb2.GetStatusRequest(), context)


async def test_only_a_member_may_call_a_procedure(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster:
        own = (await cluster.leader()).certificates.current.pem
        stranger = certs.read_pem(certs.ensure(tmp_path / "other", "test", ["n1"])["n1"])
        n1, n2 = certs.NodeName("test", "n1"), certs.NodeName("test", "n2")
        call = cluster.stubs(1).channel.unary_unary(CALL_PATH)  # with the root admin's token

        async def reason(proof):
            return (await refusal(call(msgspec.msgpack.encode((proof, 1, "none", b""))))).reason

        assert await reason(node_proof.make(own, n1)) == "SCHEMA_TOO_OLD"
        assert await reason(node_proof.make(own, n2)) == "UNAUTHENTICATED"
        assert await reason(node_proof.make(stranger, n1)) == "UNAUTHENTICATED"
        assert await reason((own.cert, node_proof.make(stranger, n1)[1])) == "UNAUTHENTICATED"
        assert (await refusal(call(b"\xc1"))).code is grpc.StatusCode.UNAUTHENTICATED
