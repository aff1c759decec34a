"""The cluster's schema falls behind a connection that stays open, as one to a proxy does."""

import asyncio

import grpc
import pytest

from tests.support.client import refuse
from tests.support.newer_fields import make_newer
from tocsin import AsyncClient, FailedPrecondition, Trigger
from tocsin._transport import schemas
from tocsin.v1 import cluster_pb2, cluster_pb2_grpc, job_pb2, job_pb2_grpc


class Node(job_pb2_grpc.JobServiceServicer, cluster_pb2_grpc.ClusterServiceServicer):
    """Accepts every trigger, and notes how it arrived."""

    def __init__(self):
        self.is_old, self.probes, self.received = False, 0, []

    async def RequireSchema(self, request, context):  # noqa: N802
        self.probes += 1
        if self.is_old:
            await refuse(context, grpc.StatusCode.FAILED_PRECONDITION, "SCHEMA_TOO_OLD")
        return cluster_pb2.RequireSchemaResponse()

    async def TriggerJob(self, request, context):  # noqa: N802
        self.received.append("single")
        return job_pb2.TriggerJobResponse(run={"name": "default/a/1"})

    async def TriggerJobLater(self, request, context):  # noqa: N802
        self.received.append("single")
        return job_pb2.TriggerJobLaterResponse(run={"name": "default/a/1"})

    async def TriggerJobs(self, request, context):  # noqa: N802
        self.received.append("batch")
        return job_pb2.TriggerJobsResponse(results=[{"run": {"name": "default/a/1"}}])

    async def StreamTriggers(self, requests, context):  # noqa: N802
        was_old = self.is_old
        async for request in requests:
            if self.is_old != was_old:  # A stream ends with the process that serves it.
                await context.abort(grpc.StatusCode.UNAVAILABLE)
            self.received += ["streamed"] * len(request.triggers)
            results = [{"run": {"name": "default/a/1"}} for _ in request.triggers]
            yield job_pb2.StreamTriggersResponse(seq=request.seq, results=results)


@pytest.fixture
async def served(monkeypatch):
    messages = "TriggerJobRequest", "TriggerJobLaterRequest", "TriggerJobsRequest.Trigger"
    keys = (f"{message}.key" for message in messages)
    make_newer(monkeypatch, 13, *keys, "TriggerJobsRequest.Trigger.delay")
    node, server = Node(), grpc.aio.server()
    job_pb2_grpc.add_JobServiceServicer_to_server(node, server)
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(node, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with AsyncClient([f"127.0.0.1:{port}"]) as client:
        yield node, client
    await server.stop(None)


async def concurrently(client, **options):
    await asyncio.gather(*(client.trigger("a", **options) for _ in range(10)))


each_newer_call = pytest.mark.parametrize(
    "call",
    [
        lambda client: client.trigger("a", key="k"),
        lambda client: client.trigger("a", key="k", delay="1d"),
        lambda client: client.trigger_many([Trigger("a", delay="1d")]),
    ],
    ids=["key", "timer", "batch"],
)


@each_newer_call
async def test_an_older_node_gets_no_key_and_no_batched_time(served, monkeypatch, call):
    node, client = served
    monkeypatch.setattr(schemas, "TRUSTED_S", 0)
    await call(client)
    node.is_old, node.received = True, []

    with pytest.raises(FailedPrecondition, match="a node is too old for the field") as caught:
        await call(client)

    assert (caught.value.reason, node.received) == ("SCHEMA_TOO_OLD", [])


async def test_concurrent_delays_leave_the_stream_and_plain_triggers_stay(served, monkeypatch):
    node, client = served
    monkeypatch.setattr(schemas, "TRUSTED_S", 0)
    await client.trigger("a", key="k")
    node.is_old, node.received = True, []

    await concurrently(client, delay="1d")
    assert node.received == ["single"] * 10
    await concurrently(client)
    assert "streamed" in node.received


async def test_a_confirmation_serves_many_calls_and_plain_ones_need_none(served, monkeypatch):
    node, client = served
    await concurrently(client)
    assert node.probes == 0
    monkeypatch.setattr(schemas, "TRUSTED_S", 3_600)

    for _ in range(5):
        await client.trigger("a", key="k")
        await concurrently(client, delay="1d")

    assert node.probes <= 2  # the client's, and the open stream's
    assert node.received.count("streamed") >= 50


@each_newer_call
async def test_a_newer_field_is_not_sent_to_a_cluster_that_never_had_its_schema(served, call):
    node, client = served
    node.is_old = True

    with pytest.raises(FailedPrecondition, match="a node is too old for the field"):
        await call(client)

    assert node.received == []
