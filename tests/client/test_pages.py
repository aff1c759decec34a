"""The client's lists follow page tokens to the end."""

import pytest

from tocsin import Client
from tocsin.v1 import access_pb2, calendar_pb2, job_pb2, queue_pb2, run_pb2, usage_pb2, worker_pb2


@pytest.mark.parametrize(
    ("method", "response", "field", "key"),
    [
        ("list_calendars", calendar_pb2.ListCalendarsResponse, "calendars", "name"),
        ("list_jobs", job_pb2.ListJobsResponse, "jobs", "name"),
        ("audit_jobs", job_pb2.AuditJobsResponse, "audits", "name"),
        ("list_runs", run_pb2.ListRunsResponse, "runs", "name"),
        ("list_queues", queue_pb2.ListQueuesResponse, "queues", "name"),
        ("list_usage", usage_pb2.ListUsageResponse, "namespaces", "name"),
        ("list_demand", usage_pb2.ListDemandResponse, "queues", "name"),
        ("list_sessions", access_pb2.ListSessionsResponse, "sessions", "id"),
        ("list_workers", worker_pb2.ListWorkersResponse, "workers", "worker_id"),
        ("list_hosts", worker_pb2.ListHostsResponse, "hosts", "name"),
    ],
)
def test_a_list_reads_every_page_even_after_an_empty_one(method, response, field, key, monkeypatch):
    pages = {"": (["a", "b"], "second"), "second": ([], "third"), "third": (["c"], "")}

    async def call(pool, rpc, request, **options):
        names, token = pages.pop(request.page_token)
        return response(next_page_token=token, **{field: [{key: name} for name in names]})

    monkeypatch.setattr("tocsin._transport.channel.Router.call", call)
    with Client("127.0.0.1:1", credentials="") as client:
        assert [getattr(each, key) for each in getattr(client, method)()] == ["a", "b", "c"]
