"""Credential files name other shards, so that a program can start while home is down."""

import asyncio
import json
import subprocess
import sys

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.shards import sharded
from tocsin import AsyncClient, ConfigError, Job
from tocsin._transport import credentials
from tocsin.errors import NotAllowed
from tocsin.v1 import cluster_pb2, job_pb2


async def tocsin(*arguments, exit_code=0):
    command = [sys.executable, "-m", "tocsin", *map(str, arguments)]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert done.returncode == exit_code, done.stderr
    return done.stdout + done.stderr


async def test_a_client_starts_without_home_from_a_new_or_refreshed_file(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await cluster.place("billing", 1)
        old, new = cluster.shards[0].admin_file, tmp_path / "new.cred"
        await tocsin("--credentials", old, "access", "grant", "billing", "--queue", "default")
        await admin.create_job(Job(name="billing/report", handler="nobody"))
        role = "--role", "viewer:billing"
        await tocsin("--credentials", old, "token", "create", "ann", *role, "--file", new)
        assert "updated the shards' addresses" in await tocsin("credentials", "refresh", old)
        await cluster.stop_shard(0)
        for path in old, new:
            async with AsyncClient(credentials=path, timeout=PATIENCE_S) as client:
                assert (await client.get_job("billing/report")).handler == "nobody"
        listed = await tocsin("--credentials", new, "job", "list", "-o", "name", "--timeout=50s")
        assert listed == "billing/report\n"
        shown = await tocsin("--credentials", new, "job", "get", "billing/report", "--timeout=1h")
        assert "nobody" in shown
        for command in ("shard", "list"), ("cluster", "status"):
            assert "shard 0" in await tocsin("--credentials", old, *command, exit_code=8)


async def test_an_outage_does_not_reveal_another_teams_namespace(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster:
        await cluster.place("search", 1)
        admin, ann = cluster.shards[0].admin_file, tmp_path / "ann.cred"
        role = "--role", "editor:billing"
        await tocsin("--credentials", admin, "token", "create", "ann", *role, "--file", ann)
        await cluster.stop_shard(1)
        async with cluster.client(credentials=ann) as client:
            for name in "search/job", "unknown/job":
                for call in client.get_job, client.trigger:
                    with pytest.raises(NotAllowed, match="needs the role"):
                        await call(name)


@pytest.mark.parametrize("shards", [[], {"x": {}}, {"1": ["a:1"]}, {"1": {"n1": "no port"}}])
def test_invalid_shard_addresses_are_refused(tmp_path, shards):
    document = {"version": 1, "cluster_id": "c", "token": "t", "endpoints": ["a:1"]}
    path = tmp_path / "bad.cred"
    path.write_text(json.dumps(document | {"shards": shards}))
    with pytest.raises(ConfigError, match="shards: expected host:port"):
        credentials.CredentialFile(path)


async def test_a_client_returns_to_its_endpoints_and_asks_only_them_for_a_status(tmp_path):
    async with sharded(tmp_path) as cluster, cluster.client(timeout=PATIENCE_S) as client:
        await client.list_shards()
        pool = client._pool
        await pool.look_up()
        await cluster.stop_shard(0)
        await pool.look_up()
        assert pool.for_request(job_pb2.ListJobsRequest()) is not pool.endpoints
        assert pool.for_request(cluster_pb2.GetStatusRequest()) is pool.endpoints
        await cluster.start_shard(0)
        async with asyncio.timeout(PATIENCE_S):
            while pool.for_request(job_pb2.ListJobsRequest()) is not pool.endpoints:
                await client.list_shards()
