"""An old backlog and urgent runs share the starts, whichever limit they wait for."""

import pytest

from tocsin import Worker
from tocsin.testing import Cluster
from tocsin.types import Queue, QueueKind


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["slots", "key", "queue", "namespace"])
async def test_an_old_backlog_gets_every_fourth_start(limit):
    worker, started = Worker(app="shop", slots=1 if limit == "slots" else 8), []
    options = {"overlap": "allow", **({"concurrency_key": "db"} if limit == "key" else {})}

    @worker.job(priority=0, **options)
    async def thumbnail():
        started.append("old")
        await cluster.sleep(300 if len(started) <= 2 else 1)

    @worker.job(priority=9, **options)
    async def reset_password():
        started.append("urgent")
        await cluster.sleep(1)

    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        if limit in ("queue", "namespace"):
            gate = Queue(name="default", kind=QueueKind[limit.upper()], max_concurrent_runs=1)
            await cluster.client.set_queue(gate)
        await cluster.client.trigger_many([thumbnail.prepare() for _ in range(6)])
        await cluster.advance("590s")
        await cluster.client.trigger_many([reset_password.prepare() for _ in range(7)])
        await cluster.advance("1m")
    assert started[2:] == (["urgent"] * 3 + ["old"]) * 2 + ["urgent", "old", "old"]
