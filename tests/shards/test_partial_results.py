"""Partial results and long revisions in the dashboard, the HTTP API, the CLI and the client."""

import asyncio
import json

import pytest

from tests.support.api import config_text
from tests.support.shards import Sharded
from tests.support.spanning import fill, user
from tests.support.web_cluster import WebCluster, events_of, with_web
from tocsin import Client, Worker
from tocsin.errors import ApiError
from tocsin.shards import allow_partial
from tocsin_node.config import parse
from tocsin_node.service.runs.watches import TIME_BASE


@pytest.fixture
async def site(tmp_path):
    path = tmp_path / "cluster.yaml"
    path.write_text(with_web(config_text(1)))
    cluster = Sharded(parse(path.read_text(), path=path, env={}))
    web = WebCluster(cluster.shards[0], None)
    try:
        await cluster.shards[0].start()
        await cluster.place("lost", await cluster.add_shard())
        await cluster.place("kept", 0)
        await fill(user(cluster), ["kept", "lost"], jobs=1)
        await web.start_web("n1")
        yield cluster, web
    finally:
        await web.stop_web("n1")
        await asyncio.gather(*(each.stop() for each in cluster.shards.values()))


async def test_an_event_stream_resumes_from_a_revision_across_shards(site):
    _, web = site
    headers = {}
    for _ in range(2):
        async with web.open("/v1/RunService/WatchRuns", {}, headers=headers) as response:
            assert response.status == 200
            async for _, headers["Last-Event-ID"], data in events_of(response):
                if data["caughtUp"]:
                    break
        assert int(headers["Last-Event-ID"]) > TIME_BASE


async def test_partial_results_are_marked_and_never_pruned_from(site):
    cluster, web = site
    page = (await web.http("/jobs")).content.decode()
    assert ("lost/j0" in page, "Partial data" in page) == (True, False)
    await cluster.stop_shard(1)

    async def shown(path):
        response = await web.http(path)
        assert response.status == 200, path
        assert "namespaces of shard 1," in response.content.decode(), path
        return response.content.decode()

    page = await shown("/jobs")
    assert ("kept/j0" in page, "lost/j0" in page) == (True, False)
    for path in "/", "/runs", "/forecast", "/calendars", "/queues", "/usage":
        await shown(path)

    response = await web.http("/v1/JobService/ListJobs", {}, headers={"Tocsin-Allow-Partial": "1"})
    assert [job["name"] for job in json.loads(response.content)["jobs"]] == ["kept/j0"]
    assert dict(response.headers)[b"tocsin-missing-shards"] == b"1"

    code, out, err = await web.shell("tocsin job list --timeout 4s")
    assert (code, out) == (5, b"")
    assert b"--allow-partial" in err
    _, out, _ = await web.shell("tocsin cluster status")
    assert b"the totals may leave out the jobs and runs of shard 1" in out
    code, out, err = await web.shell("tocsin job list --allow-partial -o name")
    assert (code, out, err) == (0, b"kept/j0\n", b"partial result: shard 1 did not answer\n")
    code, out, err = await web.shell("tocsin namespace usage --allow-partial -o name")
    assert (code, out, err) == (0, b"kept\n", b"partial result: shard 1 did not answer\n")
    code, _, err = await web.shell("tocsin host list --allow-partial -o name")
    assert (code, err) == (0, b"partial result: shard 1 did not answer\n")

    def prune():
        worker = Worker(cluster.stubs().address, app="app")
        with Client(cluster.stubs().address, timeout=1) as client, allow_partial():
            worker.sync(client=client, prune=True, allow_empty=True)

    with pytest.raises(ApiError, match="ListJobs"):
        await asyncio.to_thread(prune)
