"""Who reads a namespace's history after a restore, and after a mistake with its policy."""

import contextlib
import shutil
from dataclasses import replace

import pytest

from tests.support import access, api
from tests.support.async_waiting import until
from tests.support.web_cluster import web_cluster
from tests.support.web_steps import tocsin
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.archive import archive, upkeep
from tocsin_node.archive.records import Unavailable
from tocsin_node.recovery import restore
from tocsin_node.service.history import reading

pytestmark = pytest.mark.slow

ON = "archive: {enabled: true}\n"


@pytest.fixture(autouse=True)
def _hurried(monkeypatch):
    monkeypatch.setattr(archive, "NICENESS", 0)
    monkeypatch.setattr(upkeep, "PAUSE_S", 0.1)
    for limit in "WITHIN_S", "REQUIRED_WITHIN_S":  # A busy machine starts processes slowly.
        monkeypatch.setattr(reading, limit, api.DEADLINE_S)


async def work(teams, word):
    """Leaves the word in a definition and in a run of `red/a`. Returns the time of the edit."""
    client = teams.admin
    job = await client.get_job("red/a")
    await client.apply_job(replace(job, description=word))
    await client.cancel_runs([(await client.trigger("red/a", request_id=word)).name])
    return (await teams.root.call("ListJobChanges", name="red/a")).changes[0].time


async def history(user):
    """The words of the runs and of the changes, oldest first, and whether each is marked."""
    runs = (await user.call("ExportRuns", parent="red", with_archived=True)).runs
    changes = (await user.call("ListJobChanges", name="red/a")).changes
    return (
        [(run.name.rpartition("-")[2], run.before_restore) for run in runs],
        [(change.after.description, change.before_restore) for change in reversed(changes)],
    )


@contextlib.asynccontextmanager
async def restored(config, file):
    shutil.rmtree(config.node_data_dir("n1"))
    restore.make(config, "n1", restore.plan(config, file))
    async with access.secured(config) as teams:
        group = teams.server.group

        async def has_imported():
            with contextlib.suppress(Unavailable):
                last = (await group.archive.refresh()).spans[-1]
                return last.incarnation == group.replica.state.incarnation and last.is_imported

        await until(has_imported, every_s=0.05)
        yield teams


async def test_each_owner_reads_only_its_own_history_whichever_backup_is_restored(tmp_path):
    async with web_cluster(tmp_path, secured=True, web=False, more=ON) as web:
        teams = web.teams
        await teams.root.create("red/a", description="created", keep_runs=1)
        await teams.admin.backup(tmp_path / "first")
        own_time = await work(teams, "first")
        await teams.policy("red")
        await teams.policy("red", ["red"])
        await teams.root.create("red/added")
        other_time = await work(teams, "second")
        await teams.admin.backup(tmp_path / "second")

    async with restored(web.config, tmp_path / "first") as teams:
        user = await teams.user("owner:red")
        await work(teams, "again")
        assert await history(user) == (
            [("first", True), ("again", False)],
            [("created", True), ("first", True), ("created", False), ("again", False)],
        )
        (job,) = (await user.call("ListJobsAsOf", parent="red", time=own_time)).jobs
        assert job.description == "first"
        for method, fields, reason in (
            ("GetRun", {"name": "red/a/manual-second", "with_archived": True}, "RUN_NOT_FOUND"),
            ("ListJobChanges", {"name": "red/added"}, "JOB_NOT_FOUND"),
            ("ListJobsAsOf", {"parent": "red", "time": other_time}, "ARCHIVE_INCOMPLETE"),
        ):
            assert (await user.error(method, **fields)).reason == reason
        assert all(("second", True) in each for each in await history(teams.root))

    async with restored(web.config, tmp_path / "second") as teams:
        runs, changes = await history(await teams.user("owner:red"))
        assert list(dict(runs)) == ["second"]
        assert list(dict(changes)) == ["first", "second"]  # It inherited the first.


async def test_reinstating_a_pruned_or_emptied_policy_returns_its_history(tmp_path):
    async with web_cluster(tmp_path, secured=True, web=False, more=ON) as web:
        teams = web.teams
        user = await teams.user("editor:red")
        await user.create("red/a", keep_runs=1)
        await user.create("red/gone")
        time = await work(teams, "old")
        await user.call("DeleteJob", name="red/gone")
        file = await tocsin(web, "access export")
        for prune in True, False:
            empty = AccessPolicy(namespaces=[NamespacePolicy("red")])
            await teams.admin.apply_access(empty, prune=prune)
            assert len((await teams.root.call("ListJobsAsOf", parent="red", time=time)).jobs) == 2
            await tocsin(web, "access apply -f -", stdin=file)
            if not prune:
                await work(teams, "meanwhile")
                assert (await history(user))[0] == [("meanwhile", False)]
            for options in "--reinstate --dry-run", "--reinstate":
                assert "history" in await tocsin(web, f"access apply -f - {options}", stdin=file)
            assert await history(user) == await history(teams.root)
            assert len((await user.call("ListJobsAsOf", parent="red", time=time)).jobs) == 2
