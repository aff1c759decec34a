"""Counts of losses reach a namespace's shard, and those of a filter are summed."""

from tests.support.shards import sharded
from tests.support.spanning import user
from tocsin.v1 import run_pb2
from tocsin_node.shards.spanning import totals


async def test_timers_are_counted_in_every_shard(tmp_path):
    async with sharded(tmp_path) as cluster:
        caller = user(cluster)
        for namespace, shard in {"a": 0, "b": 1}.items():
            await cluster.place(namespace, shard)
            await caller.create(f"{namespace}/j")
            await caller.trigger(f"{namespace}/j")
            await caller.call("TriggerJobLater", name=f"{namespace}/j", delay={"seconds": 9_000})
            found = await caller.call("CountLosses", parent=namespace, relative_names=["j", ""])
            assert [each.timer_count for each in found.losses] == [1, 1]
        for validate_only in True, False:
            swept = await caller.call("CancelRuns", filter="*", validate_only=validate_only)
            assert (swept.matched_count, swept.timer_count) == (4, 2)


def test_a_sum_is_unknown_if_one_shard_has_no_count():
    parts = [run_pb2.CancelRunsResponse(timer_count=1), run_pb2.CancelRunsResponse()]
    assert not totals.swept(parts).HasField("timer_count")
