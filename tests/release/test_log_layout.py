"""A node stores run logs as release 0.6.0 does for as long as it can return to that release."""

import pytest

from tests.cluster.test_log_faults import talking
from tests.support.cluster import SETTINGS
from tests.support.released import V0_6, MixedCluster, until_shards_use
from tests.support.stored_logs import small_logs
from tests.support.web_cluster import with_web
from tocsin_node.core import schemas
from tocsin_node.verify.scratch import Scratch


@pytest.mark.parametrize("release", [V0_6])
async def test_logs_stay_readable_through_a_rollback_and_an_upgrade(tmp_path, released):
    scratch = Scratch(tmp_path, ["n1"], SETTINGS)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    cluster, folder = MixedCluster(scratch, released), tmp_path / "data/n1/logs"
    cluster.variables = {"TOCSIN_HOLD_SCHEMA": "9"}
    try:
        cluster.start_node("n1", released=False)
        async with talking(cluster) as talk:
            await talk.run(3)
            await talk.until_readable()
            cluster.start_node("n1", released=True)
            await talk.run(3)
            await talk.until_readable()
            assert all(path.is_dir() for path in folder.iterdir())
            cluster.variables = {}
            cluster.start_node("n1", released=False)
            await until_shards_use(cluster, talk.client, schemas.LOG_DATABASE, [0])

            async def uses_database():
                await talk.run(1)
                await talk.until_readable()
                return bool(small_logs(folder))

            await cluster.until("a new log has a row", uses_database)
    finally:
        scratch.stop()
