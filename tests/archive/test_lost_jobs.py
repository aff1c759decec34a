"""The archived runs of jobs that are newer than the backup from which a cluster is restored."""

import pytest

from tests.archive.test_archive_owners import ON, _hurried, restored  # noqa: F401 - a fixture
from tests.archive.test_pruned_runs import has_rows
from tests.support.async_waiting import until
from tests.support.machine import Machine
from tests.support.web_cluster import web_cluster
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.rules.recovery import lost_jobs
from tocsin_node.planning import deletions

pytestmark = pytest.mark.slow


async def ran(teams, name):
    await teams.root.create(name)
    await teams.admin.cancel_runs([(await teams.admin.trigger(name, request_id=name[4:])).name])


async def lists(teams, *jobs):
    runs = (await teams.root.call("ExportRuns", parent="red", with_archived=True)).runs
    return sorted(run.name.split("/")[1] for run in runs) == sorted(jobs)


async def test_a_restore_erases_no_run_and_revives_no_erased_one(tmp_path):
    async with web_cluster(tmp_path, secured=True, web=False, more=ON) as web:
        teams = web.teams
        await ran(teams, "red/old")
        await teams.admin.backup(tmp_path / "backup")
        for name in "red/new", "red/deleted", "red/erased", "red/redeployed":
            await ran(teams, name)
        await teams.admin.delete_job("red/deleted")
        await teams.admin.delete_job("red/erased", keep_archived_runs=False)
        await until(lambda: has_rows(teams.server.group, "gone WHERE is_swept > 0", 2))

    async with restored(web.config, tmp_path / "backup") as teams:
        await teams.root.create("red/redeployed")
        await until(lambda: lists(teams, "old", "new", "deleted", "redeployed"))
        await teams.admin.delete_job("red/new", keep_archived_runs=False)
        await teams.admin.delete_job("red/old", keep_archived_runs=False)
        await until(lambda: has_rows(teams.server.group, "runs", 2))
        assert await lists(teams, "deleted", "redeployed")

    async with restored(web.config, tmp_path / "backup") as teams:
        await until(lambda: lists(teams, "old", "deleted", "redeployed"))


@pytest.mark.quick
@pytest.mark.parametrize("erased", ["default/new", "default/"])
def test_an_erased_job_is_not_kept_again(erased):
    m = Machine()
    m.done(c.KeepLostJob("default/new", 1))
    assert m.state.removed.keeps("default/new", 1)
    assert deletions.latest(m.state, "default/new") is None  # Its return therefore lists no gap.
    m.done(c.EraseHistory(m.request(), erased))
    m.state = snapshot.restore(snapshot.snapshot(m.state))
    assert lost_jobs.is_decided(m.state, "default/new", 1)
    m.done(c.KeepLostJob("default/new", 1))
    assert not m.state.removed.keeps("default/new", 1)
