"""A prefetching worker on real shards."""

from collections import Counter

import pytest

from tests.shards.test_worker_shards import Counting, ports
from tests.support.api import until
from tests.support.raft import free_address
from tests.support.shards import sharded
from tocsin import Job, OverlapPolicy, RetryPolicy
from tocsin._transport.channel import _pool
from tocsin.v1 import worker_pb2
from tocsin.worker._link import _prefetch, _unstarted
from tocsin_node.service.workers.stream import SessionStream
from tocsin_node.shards.spanning import totals


@pytest.fixture
def prefetched(monkeypatch):
    """Counts prefetched runs by namespace. Handlers count as short however busy the machine is."""
    for module, name in (_prefetch, "AHEAD"), (_prefetch, "OVERRUN"), (_unstarted, "OVERRUN"):
        monkeypatch.setattr(module, name, 5.0)
    monkeypatch.setattr(_prefetch, "RUNS_MAX", 40)
    counts, assign = Counter(), SessionStream.assign

    def counting(stream, seq, runs, *, prefetched):
        counts.update(run.job.partition("/")[0] for run, _, _ in runs if prefetched)
        assign(stream, seq, runs, prefetched=prefetched)

    monkeypatch.setattr(SessionStream, "assign", counting)
    return counts


async def backlog(cluster, shard, count, attempts=3):
    await cluster.place(f"s{shard}", shard)
    retry = RetryPolicy(max_attempts=attempts)
    policies = {"overlap_policy": OverlapPolicy.ALLOW, "retry_policy": retry}
    async with cluster.client(shard) as client:
        await client.apply_job(Job(name=f"s{shard}/job", handler="work", **policies))
        await client.trigger_many([f"s{shard}/job"] * count)


async def test_every_shard_prefetches_through_one_follower(tmp_path, monkeypatch, prefetched):
    async with sharded(tmp_path, 2, nodes=3) as cluster:
        for shard in range(2):
            await backlog(cluster, shard, 50)
        port = cluster.shards[1].config.api_addresses()
        way_in, closed = port[(await cluster.shards[1].followers())[0]], free_address()
        dial = _pool.open_channel
        monkeypatch.setattr(
            _pool, "open_channel", lambda to, **_: dial(to if to == way_in else closed)
        )
        async with Counting([way_in], slots=2) as counting:
            await until(lambda: len(counting.order) == 100)
            assert any(server.relay.count for server in cluster.servers())
        assert Counter(counting.order) == {"s0": 50, "s1": 50}
        assert (counting.most, set(prefetched)) == (2, {"s0", "s1"})


async def test_one_shards_prefetched_runs_do_not_starve_another(tmp_path, prefetched):
    async with sharded(tmp_path, 2) as cluster:
        await backlog(cluster, 0, 900)
        async with Counting(ports(cluster), run_s=0.02, slots=2) as counting:
            await until(lambda: prefetched)
            await backlog(cluster, 1, 2, attempts=1)
            before = len(counting.order)
            await until(lambda: counting.order.count("s1") == 2)
            assert len(counting.order) - before < 200
        assert set(prefetched) == {"s0"}


def test_the_leases_of_several_shards_fill_no_more_than_the_slots():
    rows = [worker_pb2.Worker(slots=8, busy=busy) for busy in (8, 3)]
    assert totals.worker(rows).busy == 8
    lost = [worker_pb2.Worker(lost=True, busy=busy) for busy in (8, 3)]
    assert totals.worker(lost).busy == 11
