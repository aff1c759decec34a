"""Which requests of the HTTP worker share a connection."""

import socket
import threading

import pytest

from tests.support.api import until
from tests.support.http_jobs import LOCAL
from tests.support.http_site import ok, reply, site
from tocsin import Job, RetryPolicy, RunState
from tocsin.testing import Cluster
from tocsin.workers import _http_connections
from tocsin.workers.http import create_http_worker
from tocsin.workers.http_payload import HttpPayload

__all__ = ["site"]


@pytest.fixture
async def get(site, monkeypatch, request):
    """Runs a job, and returns the port that its request came from."""
    monkeypatch.setattr(_http_connections, "IDLE_S", 600)
    monkeypatch.setattr(_http_connections, "AGE_MAX_S", 600)
    pools = []

    def no_sweep(self):
        pools.append(self)

    monkeypatch.setattr(_http_connections.IdleConnections, "_sweep", no_sweep)

    async def get(job, path="/", attempts=2, **keys):
        payload = HttpPayload(url=site.url + path, **keys).to_json_bytes()
        retry = RetryPolicy(max_attempts=attempts)
        await cluster.client.apply_job(
            Job(name=job, handler="http", payload=payload, retry_policy=retry)
        )
        run = await cluster.client.wait_run((await cluster.client.trigger(job)).name, 30)
        assert (run.state, run.attempt_count) == (RunState.SUCCEEDED, 1)
        return site.ports[-1]

    async with Cluster.embedded() as cluster:
        options = getattr(request, "param", {"reuse_connections": True})
        await cluster.serve(create_http_worker(policy=LOCAL, **options))
        yield get
    for pool in pools:
        pool._close_old(float("inf"))


@pytest.mark.parametrize("get", [{}], indirect=True)
async def test_by_default_each_request_has_its_own_connection(get, site):
    assert await get("red/a") != await get("red/a")
    assert site.requests[0][2]["Connection"] == "close"


async def test_a_post_neither_takes_nor_leaves_a_connection(get):
    first = await get("red/a")
    assert await get("red/b", method="POST") != first
    assert await get("red/a") == first


async def test_a_request_is_resent_if_a_reused_connection_closes_before_its_response(
    get, site, monkeypatch
):
    lines = []
    monkeypatch.setattr(
        "tocsin.worker._attempts._attempt.Attempt.log", lambda _, line: lines.append(line.decode())
    )
    first = await get("red/a")

    def close_if_reused(request):
        if request.client_address[1] == first:
            request.close_connection = True
        else:
            ok(request)

    site.default = close_if_reused
    second = await get("red/b")
    assert site.ports == [first, first, second]
    assert site.requests[1] == site.requests[2]
    assert lines == [f"GET {site.url}/: sending it again, because a reused connection closed\n"]


async def test_only_one_namespace_shares_a_connection_and_never_at_the_last_attempt(get):
    first = await get("red/a")
    assert await get("blue/a") != first
    assert await get("red/last", attempts=1) != first
    assert await get("red/b") == first


async def test_a_connection_is_not_reused_after_a_close_or_a_server_error(get, site):
    closed = threading.Event()

    def answer_and_close(request):
        ok(request)
        request.connection.shutdown(socket.SHUT_RDWR)
        closed.set()

    site.answers = {"/close": answer_and_close, "/error": reply(500)}
    site.answers["/last"] = reply(200, Connection="close")
    ports = [await get("red/a", "/close")]
    await until(closed.is_set)
    ports += [await get("red/a", "/error", expected_status=[500]), await get("red/a", "/last")]
    assert len({*ports, await get("red/a")}) == 4


@pytest.mark.parametrize("surplus", [b"cd", b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"])
async def test_bytes_after_a_response_are_not_taken_for_the_next_one(get, site, surplus):
    def answer_too_much(request):
        request.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nab" + surplus)

    site.answers = {"/more": answer_too_much}
    assert await get("red/a", "/more") != await get("red/b")


@pytest.mark.parametrize("limit", ["IDLE_S", "AGE_MAX_S", "IDLE_MAX"])
async def test_connections_are_kept_only_within_the_limits(get, monkeypatch, limit):
    monkeypatch.setattr(_http_connections, limit, 0)
    assert await get("red/a") != await get("red/a")
