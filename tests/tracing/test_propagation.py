"""Validation of trace context, and how the cluster stores it."""

import subprocess
import sys

import pytest

from tests.support.api import config, create, running
from tocsin._tracing.propagation import validated
from tocsin.v1 import job_pb2

PARENT = f"00-{'a' * 32}-{'b' * 16}-01"


@pytest.mark.parametrize(
    "parent",
    [
        "",
        PARENT.upper(),
        PARENT + "\n",
        PARENT + "-more",
        "ff" + PARENT[2:],
        PARENT.replace("a", "0"),
        PARENT.replace("b", "0"),
    ],
)
def test_an_invalid_traceparent_is_ignored(parent):
    assert validated(parent, "a=1") is None


@pytest.mark.parametrize(
    "state", ["a", "a=1\r\nHost: x", "a=\0", "a=é", "a=1," * 33, f"a={'x' * 200}," * 3]
)
def test_an_invalid_tracestate_is_left_out(state):
    assert validated(PARENT, state) == (PARENT, "")


def test_later_versions_and_optional_spaces_are_normalized():
    assert validated(f"01{PARENT[2:]}-more", " a=1 ,,\tt@b=x y") == (PARENT, "a=1,t@b=x y")


async def test_trace_context_never_fails_a_trigger(tmp_path):
    async with running(config(tmp_path)) as cluster:
        state = cluster.servers["n1"].group.replica.state
        await create(cluster.stubs["n1"], "job")

        async def stored(request_id, parent):
            request = job_pb2.TriggerJobRequest(
                name="job", request_id=request_id, traceparent=parent, tracestate="a=1"
            )
            response = await cluster.stubs["n1"].jobs.TriggerJob(request)
            return state.runs[response.run.name].origin.trace

        assert await stored("first", PARENT) == (PARENT, "a=1")
        assert await stored("first", PARENT.replace("b", "c")) == (PARENT, "a=1")
        assert await stored("second", "invalid") is None


def test_opentelemetry_is_not_imported_unless_it_is_used():
    program = """
import sys, tocsin.client, tocsin.worker
from tocsin._tracing import propagation, spans
spans.export_if_configured()
print(propagation.current(), spans.enabled(), "opentelemetry" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", program], env={}) == b"None False False\n"
