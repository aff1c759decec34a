"""The `run_logs` section of the cluster file limits what a node's web process stores."""

import os
import time

import pytest

from tests.support.async_waiting import until
from tests.support.web_cluster import web_cluster, working
from tocsin import Job, Worker
from tocsin_node import disk_space
from tocsin_node.archive import archive, upkeep
from tocsin_node.web import logs


@pytest.mark.parametrize(
    ("setting", "kept"),
    [("", "cba"), ("count: 1", "c"), ("size: 1MiB", "cb"), ("retention: 1h", "cb")],
)
async def test_the_oldest_logs_are_removed(tmp_path, setting, kept):
    async with web_cluster(tmp_path, more=f"run_logs: {{{setting}}}\n") as web:
        await until(lambda: hasattr(web.apps["n1"].state, "logs"))
        store, old_s = web.apps["n1"].state.logs._store, time.time() - 7_200
        for letter in "abc":
            store.append(letter * 64, "worker", 0, bytes(400_000), last=True, job="team/job")
            if letter == "a":
                for path in web.config.node_data_dir("n1").glob("logs/**/*"):
                    os.utime(path, (old_s, old_s))
        store.expire()
        assert store.newest_first() == [letter * 64 for letter in kept]


async def test_a_deleted_jobs_logs_are_removed(tmp_path, monkeypatch):
    for module, name in (
        (logs, "EXPIRE_EVERY_S"),
        (disk_space, "MEASURE_EVERY_S"),
        (upkeep, "PAUSE_S"),
        (archive, "WRITE_EVERY_S"),
    ):
        monkeypatch.setattr(module, name, 0.2)
    monkeypatch.setattr(archive, "NICENESS", 0)
    async with web_cluster(tmp_path, more="archive: {enabled: true}\n") as web:
        worker, runs = Worker(web.config.path), {}
        worker.add_handler("talk", lambda context, payload: print("hello"), raw=True)
        async with working(worker):
            for name in "deleted", "live":
                await web.client.create_job(Job(name=name, handler="talk"))
                runs[name] = (await web.client.trigger(name)).name
                assert await web.read(runs[name], follow=True) == b"hello\n"
        assert len(web.logs_on("n1")) == 2
        await web.client.delete_job("deleted", keep_archived_runs=False)
        await until(lambda: len(web.logs_on("n1")) == 1)
        assert await web.read(runs["live"]) == b"hello\n"
