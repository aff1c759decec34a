"""`backup restore-jobs` and `cluster resume --skip-until` on a secured cluster with shards."""

import asyncio
import shutil
from datetime import UTC, datetime

from tests.shards.test_sharded_backup import fill, stop, tocsin
from tests.support.shards import sharded
from tocsin import Job


async def test_both_reach_every_shard(tmp_path, monkeypatch):
    file, config = tmp_path / "backup", ("-c", str(tmp_path / "cluster.yaml"))

    async def command(*words):
        monkeypatch.setenv("TOCSIN_CREDENTIALS", str(tmp_path / "admin.cred"))
        return (await asyncio.to_thread(tocsin, *words, "--yes", *config))[0]

    async with sharded(tmp_path, 2, secured=True) as cluster:
        async with cluster.client() as client:
            await fill(cluster, client)
            await client.create_job(Job(name="s1/after", handler="h", queue="q1", after=["s1/job"]))
            timer = await client.trigger("s1/job", delay="1d", key="order")
            due = [(await client.trigger(f"s{shard}/job")).name for shard in range(2)]
            await client.backup(file)
            for job in "s1/job", "s1/after":
                await client.delete_job(job, cancel_active_runs=True)
            for step, count in ((), 2), (["--timers"], 1), (["--resume"], 2):
                done = await command("backup", "restore-jobs", file, "--namespace", "s1", *step)
                assert len(done["changes"]) == count
            assert (await client.get_by_key("s1/job", "order")).due_time == timer.due_time
        lost_time = datetime.now(UTC)
        await stop(cluster)
        shutil.rmtree(cluster.config.data_dir)
        tocsin("restore", file, *config, "--paused")
        for shard in range(2):
            await cluster.start_shard(shard)
        done = await command("cluster", "resume", "--skip-until", lost_time.isoformat())
        assert [run for job in done["skipped"] for run in job["runs"]] == due
        async with cluster.client() as client:
            assert [run.name async for run in client.list_runs("", "state=PENDING")] == [timer.name]
