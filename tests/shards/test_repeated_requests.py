"""A request takes effect once, although shards are added and namespaces move between its tries."""

import asyncio

import pytest

from tests.support.shards import sharded
from tests.support.spanning import fill, move, names, user


async def cancelled_runs(caller, namespaces):
    _, runs = await fill(caller, namespaces, jobs=1)
    await caller.call("CancelRuns", names=runs)
    return runs


@pytest.mark.parametrize("repeats_before_move", [True, False])
async def test_a_retry_by_filter_changes_each_run_once(tmp_path, repeats_before_move):
    async with sharded(tmp_path, 1) as cluster:
        caller = user(cluster)

        async def retry():
            await asyncio.sleep(0.002)  # shards compare times, in milliseconds
            return await caller.call("RetryRuns", filter="state=CANCELLED", request_id="retry")

        runs = await cancelled_runs(caller, ["a"])
        first = await retry()
        assert first.changed_count == 1
        await asyncio.sleep(0.002)
        await caller.call("CancelRuns", names=runs)
        await cluster.add_shard()
        await cluster.place("later", 1)
        await cancelled_runs(caller, ["later"])
        repeats = [await retry()] if repeats_before_move else []
        await move(cluster, "a", 1)
        repeats.append(await retry())
        assert await names(caller, "ListRuns", "runs", filter="state=PENDING") == []
        assert repeats == [first] * len(repeats)
