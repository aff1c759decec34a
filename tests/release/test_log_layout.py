"""A node stores run logs as an earlier release does while it can return to that release."""

from tests.cluster.test_log_faults import talking
from tests.support.cluster import SETTINGS
from tests.support.released import (
    RELEASES,
    V0_6,
    MixedCluster,
    newest_release_in_ci,
    until_shards_use,
)
from tests.support.stored_logs import small_logs
from tests.support.web_cluster import with_web
from tocsin_node.core import schemas
from tocsin_node.core.command import SCHEMA
from tocsin_node.verify.scratch import Scratch


@newest_release_in_ci(RELEASES[5:], also=[V0_6])
async def test_logs_stay_readable_through_a_rollback_and_an_upgrade(tmp_path, release, released):
    scratch = Scratch(tmp_path, ["n1"], SETTINGS)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    cluster, folder = MixedCluster(scratch, released), tmp_path / "data/n1/logs"
    cluster.variables = {"TOCSIN_HOLD_SCHEMA": str(release.schema)}
    try:
        cluster.start_node("n1", released=False)
        async with talking(cluster) as talk:

            async def uses_database():
                rows = len(small_logs(folder))
                await talk.run(1)
                await talk.until_readable()
                return len(small_logs(folder)) > rows

            await talk.run(3)
            await talk.until_readable()
            if release.schema >= schemas.LOG_DATABASE:
                await cluster.until("the release has a row to read", uses_database)
            cluster.start_node("n1", released=True)
            await talk.run(3)
            await talk.until_readable()
            if release.schema < schemas.LOG_DATABASE:
                assert all(path.is_dir() for path in folder.iterdir())
            cluster.variables = {}
            cluster.start_node("n1", released=False)
            await until_shards_use(cluster, talk.client, SCHEMA, [0])
            await cluster.until("a new log has a row", uses_database)
    finally:
        scratch.stop()
