"""An application that syncs with a token for one namespace."""

from dataclasses import replace

import pytest

from tocsin import Job, SyncError, Worker
from tocsin._transport import credentials


async def test_a_team_syncs_its_own_jobs_and_hears_every_refusal(teams, tmp_path):
    issued = await teams.admin.create_token("deploy", ["editor:red"])
    file = tmp_path / "red.cred"
    admin = credentials.read(teams.cluster.admin_file)
    credentials.write(file, replace(admin, token=issued.secret))
    labels = {"tocsin.app": "web"}
    await teams.admin.create_job(Job(name="blue/x", handler="h", queue="blue", labels=labels))

    def work(): ...

    def app(name, **options):
        worker = Worker(app="web", queues=["red"], credentials=file)
        worker.job(name, **options)(work)
        return worker

    assert (await app("red/a").sync_async()).created == ("red/a",)
    with pytest.raises(SyncError, match=r"work: .*queue"):
        await app("red/b", queue="blue").sync_async()
    with pytest.raises(SyncError, match=r"work: .*blue"):
        await app("blue/b").sync_async()
    assert (await app("red/b").sync_async()).paused == {"red/a": 0}
    jobs = [(job.name, job.retired) async for job in teams.admin.list_jobs()]
    assert jobs == [("blue/x", False), ("red/a", True), ("red/b", False)]
