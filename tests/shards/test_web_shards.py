"""The web process serves the other shards while one is down or frozen."""

import asyncio
import base64
import contextlib
import json
import socket

import pytest

from tests.support.access import User
from tests.support.api import DEADLINE_S, config_text, until
from tests.support.shards import Sharded
from tests.support.spanning import fill, user
from tests.support.two_shards import layout  # noqa: F401
from tests.support.web_cluster import WebCluster, events_of, web_cluster, with_web
from tocsin._transport.addresses import split_address
from tocsin.v1 import job_pb2
from tocsin_node.api.local_calls import LocalCalls
from tocsin_node.config import parse
from tocsin_node.shards.process import folders
from tocsin_node.web.backend import CALLS_MAX

GET = "/v1/JobService/GetJob"


@pytest.fixture
async def site(tmp_path):
    path = tmp_path / "cluster.yaml"
    path.write_text(with_web(config_text(1)))
    cluster = Sharded(parse(path.read_text(), path=path, env={}))
    web = WebCluster(cluster.shards[0], None)
    try:
        await cluster.shards[0].start()
        await cluster.place("away", await cluster.add_shard())
        await cluster.place("here", 0)
        _, web.runs = await fill(user(cluster), ["away", "here"], jobs=1)
        yield cluster, web
    finally:
        await web.stop_web("n1")
        await asyncio.gather(*(each.stop() for each in cluster.shards.values()))


@contextlib.asynccontextmanager
async def frozen(cluster, shard):
    """The shard's API port accepts connections and never answers."""
    await cluster.stop_shard(shard)
    # The kernel accepts them. An asyncio server would leak one that arrives while it closes.
    with socket.create_server(split_address(cluster.stubs(shard).address), backlog=1024):
        yield


async def serves_shard_1(web):
    assert (await web.http(GET, {"name": "away/j0"})).status == 200
    assert (await web.http("/v1/JobService/PauseJob", {"name": "away/j0"})).status == 200
    listed = await web.http("/v1/JobService/ListJobs", {}, headers={"Tocsin-Allow-Partial": "1"})
    assert [job["name"] for job in json.loads(listed.content)["jobs"]] == ["away/j0"]
    assert dict(listed.headers)[b"tocsin-missing-shards"] == b"0"
    async with (
        web.open("/v1/RunService/WatchRuns", {"parent": "away"}) as response,
        contextlib.aclosing(events_of(response)) as events,
    ):
        assert (await anext(events))[2]["runs"][0]["name"] == web.runs[0]


async def test_the_web_process_leaves_a_home_that_is_down_and_returns(site):
    cluster, web = site
    await web.start_web("n1")
    shards = web.apps["n1"].state.backend.shards
    assert (await web.http(GET, {"name": "here/j0"})).status == 200
    await until(lambda: 1 in shards.directory.addresses)
    await cluster.stop_shard(0)
    await serves_shard_1(web)
    page = (await web.http("/jobs")).content.decode()
    assert ("away/j0" in page, "namespaces of shard 0," in page) == (True, True)
    for path in "/", "/cluster", "/jobs/away/j0", f"/runs/{web.runs[0]}":
        assert (await web.http(path)).status == 200, path
    await cluster.start_shard(0)
    async with asyncio.timeout(DEADLINE_S):
        while shards.entry:
            await web.http(GET, {"name": "away/j0"})
    assert (await web.http(GET, {"name": "here/j0"})).status == 200


async def test_a_web_process_that_starts_while_home_is_frozen_finds_the_shards_on_disk(site):
    cluster, web = site
    plan = folders.Plan(1, cluster.shards[1].config.port_offset)
    folders.write_plan(folders.shard_folder(cluster.config.data_dir, "n1", 1), plan)
    async with frozen(cluster, 0):
        await web.start_web("n1")
        await serves_shard_1(web)


@pytest.mark.parametrize("layout", ["two-shards"], indirect=True)
async def test_run_logs_of_a_secured_cluster_are_served_while_home_is_frozen(tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        cluster = web.cluster.sharded
        root = User(cluster.stubs(1).channel)
        await root.create("default/job", lease_duration={"seconds": 300})
        run = await root.trigger("default/job")
        session = await root.work("default")
        lease = await session.lease()
        await session.send(heartbeat={"seq": 1, "items": [{"lease": lease}]})
        assert (await web.http(GET, {"name": "job"})).status == 200
        await until(lambda: 1 in web.apps["n1"].state.backend.shards.directory.addresses)
        async with frozen(cluster, 0):
            data = base64.b64encode(b"output").decode()
            chunk = {"run": run, "fencing_token": lease.fencing_token, "data": data, "last": True}
            assert (await web.http("/v1/logs/append", chunk)).status == 200
            assert (await web.http(f"/v1/logs?run={run}")).content == b"output"


async def test_calls_that_wait_for_one_shard_leave_slots_for_the_others(site, monkeypatch):
    _, web = site
    await web.start_web("n1")
    backend, waiting, thawed = web.apps["n1"].state.backend, [], asyncio.Event()
    call = LocalCalls.call

    async def hang(self, method, request, context):
        if getattr(request, "name", "") == "away/j0":
            waiting.append(request)
            await thawed.wait()
        return await call(self, method, request, context)

    def get(name):
        return backend.call("", job_pb2.GetJobRequest(name=name), within=3 * DEADLINE_S)

    await get("here/j0")
    monkeypatch.setattr(LocalCalls, "call", hang)
    stuck = asyncio.gather(*(get("away/j0") for _ in range(2 * CALLS_MAX)))
    try:
        await until(lambda: len(waiting) >= CALLS_MAX)
        free = backend.shards.slots(job_pb2.GetJobRequest(name="here/j0"))
        assert free.try_acquire("")
        free.release("")
        assert (await get("here/j0")).job.name == "here/j0"
    finally:
        thawed.set()
        await stuck
