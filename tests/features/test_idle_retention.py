"""`limits.run_retention` erases on time, also when nothing else is written."""

import pytest

from tocsin import Job, NotFound, Worker
from tocsin.testing import Cluster


async def test_an_idle_cluster_erases_runs_at_their_retention():
    worker = Worker()

    @worker.handler
    async def work(ctx):
        return "card-4242"

    async with Cluster.embedded(now="2026-11-01T12:00:00Z") as cluster:
        await cluster.serve(worker)
        client, names = cluster.client, []
        await client.create_job(Job(name="a/j", handler="work"))
        for key in "older", "newest":
            names.append((await client.trigger("a/j", key=key)).name)
            await cluster.advance(60)
        await cluster.advance(30 * 86_400 - 130)
        assert [(await client.get_run(name)).key for name in names] == ["older", "newest"]
        await cluster.advance(15)
        with pytest.raises(NotFound):
            await client.get_run(names[0])
        assert not (await client.get_run(names[1])).erased
        await cluster.advance(60)
        newest = await client.get_run(names[1])
        assert (newest.erased, newest.key, newest.result) == (True, "", b"")
