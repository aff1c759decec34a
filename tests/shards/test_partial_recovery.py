"""`backup restore-jobs` and `cluster resume --skip-until` on a secured cluster with shards."""

import asyncio
import shutil
from datetime import UTC, datetime

import pytest

from tests.shards.test_backup_settlement import JOBS, History
from tests.shards.test_sharded_backup import fill, stop, tocsin
from tests.support.shards import sharded
from tocsin import Job
from tocsin_node.core import snapshot
from tocsin_node.raft.storage.disk import READ_ONLY
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import SnapshotStore
from tocsin_node.recovery.backups import BackupError
from tocsin_node.shards.backup import bundle, namespace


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


def test_a_namespace_is_read_from_a_staged_copy(tmp_path):
    history = History(1, 2)
    epoch = history.stage()
    staged = history.points[2][-1]
    history.finish(epoch)

    def read(target):
        parts = {}
        for shard, data in enumerate((history.points[0][-1], history.points[1][-1], target)):
            (folder := tmp_path / str(shard)).mkdir(exist_ok=True)
            state, store = (
                snapshot.restore(data),
                SnapshotStore(folder, cluster_id="c", disk=READ_ONLY),
            )
            file = store.write(Base(state.log_index, 1), snapshot.capture(state).chunks()).path
            (parts[shard],) = bundle.parts(file)
        bundle.write(tmp_path / "backup", parts)
        return {each.job.name for each in namespace.read(tmp_path / "backup", "a").jobs}

    with pytest.raises(BackupError, match="no complete copy"):
        read(history.points[2][0])
    assert read(staged) == {name for name in JOBS if name.startswith("a/")}
