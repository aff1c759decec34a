"""A write whose answer would exceed the message limit gets a shorter one, and not a refusal."""

import pytest

from tests.support.access import teams  # noqa: F401
from tocsin.v1 import access_pb2, job_pb2, run_pb2
from tocsin_node.admission import RequestError
from tocsin_node.api.fitting import serialize_fitted
from tocsin_node.service import status
from tocsin_node.service.context import MESSAGE_BYTES_MAX


def fitted(response):
    data = serialize_fitted(response)
    assert len(data) <= MESSAGE_BYTES_MAX
    return type(response).FromString(data)


@pytest.mark.parametrize(
    ("method", "count", "defaults"), [("TriggerJobs", 1_000, 1), ("StreamTriggers", 250, 2)]
)
async def test_a_batch_with_large_parameters_reports_its_runs(teams, method, count, defaults):  # noqa: F811
    params = [{"name": f"p{at}", "default": "y" * 8_170} for at in range(defaults)]
    await teams.root.create("red/a", params=params)
    triggers = [
        {"name": "red/a", "request_id": f"{at:064}", "key": f"{at:0250}"} for at in range(count)
    ]
    results = (await teams.root.call(method, triggers=triggers)).results
    assert [each.run.name for each in results] == [f"red/a/manual-{at:064}" for at in range(count)]
    assert all(each.run.shortened and not each.run.params for each in results)
    assert (await teams.root.run(results[0].run.name)).params["p0"] == "y" * 8_170
    (alone,) = (await teams.root.call(method, triggers=triggers[:1])).results
    assert (alone.run.shortened, len(alone.run.params)) == (False, defaults)


def test_long_errors_keep_their_code_and_reason():
    error = status.to_status(RequestError("FIELD_INVALID", "é" * 3_000, detail={"job": "a/b"}))
    error.message = "é" * 3_000
    results = [{"status": error}] * 999 + [{"run": {"name": "a/b/manual-c"}}]
    *refused, stored = fitted(job_pb2.TriggerJobsResponse(results=results)).results
    assert [(each.status.code, each.status.details[0]) for each in refused] == [
        (error.code, error.details[0])
    ] * 999
    assert stored.run.name == "a/b/manual-c"


def test_a_long_list_of_changes_says_how_many_are_left_out():
    changes = [f"{at:0100}" for at in range(50_000)]
    *shown, last = fitted(access_pb2.ApplyAccessResponse(changes=changes)).changes
    assert (shown, last) == (changes[: len(shown)], f"and {50_000 - len(shown)} more")


def test_a_retry_keeps_the_result_of_every_named_run():
    items = [{"name": f"{at:0100}"} for at in range(50_000)]
    answer = fitted(run_pb2.RetryRunsResponse(results=items[:1_000], downstream=items))
    assert (len(answer.results), answer.downstream[0].name) == (1_000, items[0]["name"])
