"""Callers of one namespace do not notice its moves."""

import asyncio

import pytest

from tests.support.access import User
from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Job


@pytest.mark.parametrize("evicts", [False, True])
async def test_calls_and_watches_follow_moves(tmp_path, evicts):
    more = "limits: {runs_per_job: 10000}"
    async with sharded(tmp_path, 3, more=more) as cluster, cluster.client() as client:
        await cluster.place("red", 0)
        await client.create_job(Job(name="red/a", handler="h"))
        users = [User(cluster.stubs(shard).channel) for shard in cluster.shards]
        made, seen, done = set(), [set() for _ in users], asyncio.Event()

        async def watch(user, names):
            revision = 0
            async for frame in user.open("WatchRuns", parent="red", timeout=None):
                assert frame.revision >= revision
                revision = frame.revision
                names.update(run.name for run in frame.runs)

        async def call(user):
            while not done.is_set():
                made.add(name := await user.trigger("red/a"))
                made.add((await client.trigger("red/a")).name)
                assert (await user.run(name)).name == name
                assert (await user.call("ListJobs", parent="red", stale_ok=True)).jobs
                await asyncio.sleep(0.05)

        async with asyncio.TaskGroup() as tasks:
            watches = [tasks.create_task(watch(*each)) for each in zip(users, seen, strict=True)]
            callers = [tasks.create_task(call(user)) for user in users]
            for target in (1, 2, 0):
                count = len(made)
                await until(lambda count=count: all(len(names) > count for names in seen))
                if evicts:  # as if the target had evicted runs of other namespaces
                    (await cluster.state(target)).feed.dropped_revision = 10**9
                await client.wait_for_move(await client.move_namespaces(["red"], to=target))
                assert (await cluster.state(target)).sharding.owns("red")
            done.set()
            await asyncio.wait(callers)
            await until(lambda: all(names == made for names in seen))
            for task in watches:
                task.cancel()
        assert (await cluster.state()).runs.keys() == made
