"""The `run_logs` section of the cluster file limits what a node's web process stores."""

import os
import time

import pytest

from tests.support.async_waiting import until
from tests.support.web_cluster import web_cluster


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
