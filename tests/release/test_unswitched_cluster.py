"""Clusters that never used their release's schema; see scripts/write_release_unswitched.py."""

import pytest

from tests.release.test_crashed_cluster import NODES, unpacked
from tests.release.test_sharded_cluster import assert_whole
from tests.support.cluster import PATIENCE_S, SETTINGS
from tests.support.released import V0_9
from tests.support.upgrades import assert_same_state, until_schema
from tests.support.web_cluster import working
from tocsin import Worker
from tocsin_node.core.command import SCHEMA


@pytest.fixture
def cluster(name, tmp_path, monkeypatch):
    yield from unpacked(V0_9.data / f"{name}.tar.gz", SETTINGS, tmp_path, monkeypatch)


@pytest.mark.parametrize(("name", "schema"), [("two-of-three", 1), ("held", 11)])
async def test_the_folders_open_whole_and_the_work_is_finished_once(cluster, schema):
    assert cluster.expected["schema"] == schema
    calls, worker = [], Worker(str(cluster.scratch.config), queues=["default", "idle"])
    worker.add_handler("work", lambda context: calls.append((context.job, context.attempt)))
    cluster.start()
    async with cluster.client() as client:
        client.timeout = PATIENCE_S
        await until_schema(cluster, client, SCHEMA, NODES)
        assert_whole(cluster, cluster.expected)
        (row,) = await client.list_undone("default/failed")
        assert (row.kind, row.before_upgrade) == ("failed", True)

        await client.retry_runs([row.run])
        await client.reschedule_run("default/retrying/manual-retrying", delay=0)
        async with working(worker):
            await client.wait_for_runs([run async for run in client.list_runs()], check=True)
        await assert_same_state(cluster, client)
    assert sorted(calls) == [("default/failed", 1), ("default/retrying", 2), ("default/waiting", 1)]
    assert not cluster.scratch.dead()
