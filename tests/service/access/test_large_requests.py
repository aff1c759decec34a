"""A team's large request is handled in steps, between which the node serves the others."""

import asyncio

import grpc
import pytest

from tests.support.access import teams  # noqa: F401
from tests.support.turns import calls_by_turn
from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError
from tocsin_node.api import decoding
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.runtime import slicing
from tocsin_node.service.access.caller import Caller

# ruff: noqa: F811

EDITOR = Caller("red:ci", ("editor:red",))


@pytest.fixture(autouse=True)
def _short_slices(monkeypatch):
    monkeypatch.setattr(slicing, "SLICE_MS", 0)


def job(number):
    schedules = [{"cron": f"{number % 60} {number // 60} 1 1 *"}]
    return {"name": f"red/job{number}", "handler": "h", "queue": "red", "schedules": schedules}


async def test_related_jobs_are_read_one_at_a_time(teams, monkeypatch):
    editor = await teams.user("editor:red")
    calls = calls_by_turn(monkeypatch, admission, "job_spec")
    related = [job(number) for number in range(1, 33)]
    await editor.call("UpdateJob", job=job(0), related=related, allow_missing=True)
    assert (calls.total(), max(calls.values())) == (33, 2)


async def test_the_schedules_of_a_batch_are_planned_one_at_a_time(teams, monkeypatch):
    editor = await teams.user("editor:red")
    calls = calls_by_turn(monkeypatch, planner, "first")
    await editor.call("ApplyJobs", jobs=[job(number) for number in range(50)])
    assert (calls.total(), max(calls.values())) == (50, 1)


@pytest.mark.parametrize("method", ["CreateJob", "UpdateJob", "ApplyJobs"])
async def test_a_returning_job_scans_its_namespace_in_steps(teams, monkeypatch, method):
    editor = await teams.user("editor:red")
    await editor.call("ApplyJobs", jobs=[job(number) for number in range(500)])
    await editor.call("DeleteJob", name="red/job0")
    calls = calls_by_turn(monkeypatch, State, "job")
    fields = {
        "CreateJob": {"job": job(0)},
        "UpdateJob": {"job": job(0), "allow_missing": True},
        "ApplyJobs": {"jobs": [job(0)]},
    }
    await editor.call(method, **fields[method])
    assert calls.total() > 499
    assert max(calls.values()) < 100


async def test_a_flood_of_items_is_refused_and_a_large_valid_batch_is_not(teams):
    editor = await teams.user("editor:red")
    refused = await editor.error("ApplyJobs", jobs=[{}] * 50_000)
    assert refused.code is grpc.StatusCode.INVALID_ARGUMENT
    assert "50000 items" in refused.message
    parts = {"names": [f"p{number}" for number in range(1_000)]}
    applied = await editor.call("ApplyJobs", jobs=[job(n) | {"parts": parts} for n in range(30)])
    assert [each.created for each in applied.results] == [True] * 30


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"jobs": [{}] * 40_000}, "jobs"),
        ({"jobs": [{"schedules": [{}] * 400}] * 1_000}, "jobs.schedules"),
        ({"jobs": [{"notify": {"events": [1] * 400_000}}]}, "jobs.notify.events"),
        ({"columns": {"names": ["a"] * 40_000}}, "columns.names"),
        ({"columns": {"places": [1] * 80_000}}, "columns.places"),
    ],
)
async def test_a_flood_is_not_parsed(fields, field):
    sizes = []

    def parse(data):
        sizes.append(len(data))
        return job_pb2.ApplyJobsRequest.FromString(data)

    data = job_pb2.ApplyJobsRequest(**fields).SerializeToString()
    with pytest.raises(RequestError, match=f" {field}: got "):
        await decoding.Decoder().decode(parse, data, EDITOR)
    assert not any(sizes)


async def test_large_messages_are_parsed_one_in_a_turn(monkeypatch):
    class Parser:
        parse = job_pb2.ApplyJobsRequest.FromString

    sent = job_pb2.ApplyJobsRequest(jobs=[{"payload": b"x" * 100_000}])
    calls, decoder = calls_by_turn(monkeypatch, Parser, "parse"), decoding.Decoder()
    decodings = [decoder.decode(Parser.parse, sent.SerializeToString(), EDITOR) for _ in range(5)]
    assert await asyncio.gather(*decodings) == [sent] * 5
    assert max(calls.values()) == 1
