"""Real worker processes export spans over OTLP to a collector on loopback."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider

from tests.docs.pages import ROOT
from tests.support import api
from tests.support.cluster import PATIENCE_S
from tests.support.http_site import Site, reply
from tocsin import AsyncClient, Client, Job, RetryPolicy

TRACE, SPAN = "a" * 32, "b" * 16
CALLER = {"TRACEPARENT": f"00-{TRACE}-{SPAN}-01", "TRACESTATE": "vendor=1"}
tracer = TracerProvider().get_tracer("test")


class Setup:
    def __init__(self, address, client):
        self.address, self.client, self.processes = address, client, []
        self.site = Site()
        self.site.default = reply(200)

    def start(self, *arguments, exports=True, **more):
        env = {"PATH": os.environ["PATH"], "TOCSIN_ENDPOINTS": self.address, **more}
        if exports:
            env.update(OTEL_EXPORTER_OTLP_ENDPOINT=self.site.url, OTEL_BSP_SCHEDULE_DELAY="200")
        self.processes.append(
            subprocess.Popen([sys.executable, "-m", *arguments], env=env, cwd=ROOT)
        )
        return self.processes[-1]

    async def run_from_cli(self, job):
        await self.client.apply_job(job)
        cli = self.start("tocsin", "job", "trigger", job.name, "--request-id=1", "--wait", **CALLER)
        await asyncio.to_thread(cli.wait, PATIENCE_S)
        return await self.client.get_run(f"default/{job.name}/manual-1")

    async def children(self, parent, count=1):
        def found():
            return [
                span
                for _, path, _, body in self.site.requests
                if path == "/v1/traces"
                for resource in ExportTraceServiceRequest.FromString(body).resource_spans
                for scope in resource.scope_spans
                for span in scope.spans
                if span.parent_span_id.hex() == parent
            ]

        await api.until(lambda: len(found()) >= count)
        return found()


@pytest.fixture
async def world(tmp_path):
    async with api.running(api.config(tmp_path)) as cluster:
        address = cluster.stubs["n1"].address
        async with AsyncClient(address) as client:
            setup = Setup(address, client)
            yield setup
            for process in setup.processes:
                process.kill()
                process.wait()
            setup.site.close()


async def test_each_kind_of_handler_continues_the_trace_of_its_trigger(world):
    kinds = ["thread", "process", "async"]
    for kind in kinds:
        await world.client.apply_job(Job(name=kind, handler=kind))

    async def trigger(kind, call):
        with tracer.start_as_current_span("caller") as span:
            return kind, span.get_span_context(), await call(kind)

    async def in_batch(kind):
        return (await world.client.trigger_many([kind]))[0]

    # Concurrent triggers share a stream message, a log entry and an assignment frame.
    triggered = await asyncio.gather(
        *(trigger(kind, world.client.trigger) for kind in [*kinds, "async", "async"]),
        trigger("thread", in_batch),
    )
    world.start("tests.tracing.worker_program", world.address)
    for kind, caller, run in triggered:
        header = json.loads((await run.wait(timeout=PATIENCE_S)).result)
        (span,) = await world.children(f"{caller.span_id:016x}")
        assert span.name == f"process {kind}"
        assert header.split("-")[1:3] == [f"{caller.trace_id:032x}", span.span_id.hex()]
        assert [each.name for each in await world.children(span.span_id.hex())] == ["inner"]

    def blocking():
        with Client(world.address) as client, tracer.start_as_current_span("caller") as span:
            client.trigger("thread")
            return f"{span.get_span_context().span_id:016x}"

    assert len(await world.children(await asyncio.to_thread(blocking))) == 1
    await world.client.trigger("thread")
    assert [root.name for root in await world.children("")] == ["process thread"]


@pytest.mark.parametrize("exports", [True, False])
async def test_a_command_gets_the_context_and_its_output_stays_out_of_spans(world, exports):
    world.start("tocsin", "worker", "shell", exports=exports)
    payload = Job.json(command="echo private $TRACEPARENT $TRACESTATE; exit 3")
    run = await world.run_from_cli(
        Job(name="job", handler="shell", payload=payload, retry_policy=RetryPolicy(max_attempts=1))
    )
    error, parent = run.attempts[0].error, SPAN
    if exports:
        (span,) = await world.children(SPAN)
        parent = span.span_id.hex()
        assert span.status.code == span.status.STATUS_CODE_ERROR
        assert {a.key: a.value.string_value for a in span.attributes}["error.type"] == error.kind
        assert "private" not in str(span)
    assert error.message.endswith(f"private 00-{TRACE}-{parent}-01 vendor=1")


async def test_an_http_job_sends_the_context(world):
    world.start("tocsin", "worker", "http", "--allow-private")
    await world.run_from_cli(
        Job(name="job", handler="http", payload=Job.json(url=f"{world.site.url}/hook"))
    )
    (span,) = await world.children(SPAN)
    (headers,) = [headers for _, path, headers, _ in world.site.requests if path == "/hook"]
    assert headers["traceparent"] == f"00-{TRACE}-{span.span_id.hex()}-01"
    assert headers["tracestate"] == "vendor=1"
