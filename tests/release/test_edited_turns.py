"""Nodes that release 0.6.0 left stopped or different, after an edit to or from `per_key`.

See `scripts/write_release_turns.py` for the content.
"""

import asyncio
import contextlib

import pytest
from scripts.write_release_turns import NODES, SETTINGS

from tests.release.test_crashed_cluster import assert_release_crashes, unpacked
from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_6
from tests.support.upgrades import assert_same_state, until_schema
from tocsin import Worker
from tocsin_node.core.command import SCHEMA


@pytest.fixture
def crashed(tmp_path, monkeypatch):
    yield from unpacked(V0_6.data / "crashed.tar.gz", SETTINGS, tmp_path, monkeypatch)


@pytest.fixture
def diverged(tmp_path, monkeypatch):
    yield from unpacked(V0_6.data / "diverged.tar.gz", SETTINGS, tmp_path, monkeypatch)


async def assert_succeeded(client, names):
    assert {(await client.get_run(name)).state.name for name in names} == {"SUCCEEDED"}


@contextlib.asynccontextmanager
async def working(cluster):
    worker = Worker(str(cluster.scratch.config))
    worker.add_handler("index", lambda context: None)
    serving = asyncio.create_task(worker.serve())
    try:
        yield
    finally:
        worker.drain()
        await serving


@pytest.mark.parametrize("release", [V0_6], ids=str)
async def test_stopped_nodes_start_with_every_acknowledged_write(crashed, released):
    scratch, expected = crashed.scratch, crashed.expected
    await assert_release_crashes(crashed, released, "KeyError")
    crashed.start()
    async with crashed.client() as client:
        client.timeout = PATIENCE_S
        await until_schema(crashed, client, SCHEMA, NODES)
        timers = {run.name async for run in client.list_runs("default/remind", "state=PENDING")}
        assert timers == set(expected["timers"])
        await assert_succeeded(client, expected["succeeded"])
        async with working(crashed):
            for name in expected["triggered"]:
                assert (await client.wait_run(name, timeout=PATIENCE_S)).state == "SUCCEEDED"
            for _ in range(25):  # These evict every earlier run.
                name = (await client.trigger("index", key="venue")).name
                assert (await client.wait_run(name, timeout=PATIENCE_S)).state == "SUCCEEDED"
        await assert_same_state(crashed, client)
    assert not scratch.dead()


async def test_a_replica_that_differs_is_found_and_rejoins(diverged):
    scratch = diverged.scratch
    diverged.start()
    async with diverged.client() as client:
        client.timeout = PATIENCE_S

        async def is_found():
            if "n3" in scratch.dead():
                return "but a majority has" in scratch.tail("n3", 5)
            found = (await asyncio.to_thread(diverged.tocsin, "doctor")).stdout
            return "differs from n1, n2" in found

        await diverged.until("n3 is reported", is_found)
        scratch.kill("n3")
        (scratch.folder / "data/n3").rename(scratch.folder / "n3.damaged")
        scratch.start_node("n3", "--rejoin")
        await until_schema(diverged, client, SCHEMA, NODES)
        await assert_succeeded(client, diverged.expected["succeeded"])
        async with working(diverged):
            await client.cancel_matching("state=RETRY_WAIT", "default/index")
            name = (await client.trigger("index")).name
            assert (await client.wait_run(name, timeout=PATIENCE_S)).state == "SUCCEEDED"
        await assert_same_state(diverged, client)
    assert not scratch.dead()
