"""The summary of a job's durations, on a cluster with a virtual clock."""

from datetime import timedelta

import pytest

from tocsin import Job, Permanent, Worker
from tocsin.errors import InvalidArgument, NotFound
from tocsin.testing import Cluster
from tocsin.v1 import overview_pb2
from tocsin_node.service.overview import _durations


async def durations(cluster, name="j", **fields):
    request = overview_pb2.GetDurationsRequest(name=name, **fields)
    return await cluster.client._pool.call(lambda s: s.overview.GetDurations, request, within=30)


@pytest.fixture
async def cluster():
    """`j` has succeeded in 1 to 10 s and then failed in 11 s, a run a minute."""
    async with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster:
        worker, lengths = Worker(), iter(range(1, 12))

        @worker.handler
        async def work(ctx):
            await cluster.sleep(seconds := next(lengths))
            if seconds == 11:
                raise Permanent("no")

        await cluster.serve(worker)
        await cluster.client.apply_job(Job(name="j", handler="work"))
        assert await durations(cluster) == overview_pb2.GetDurationsResponse()
        for number in range(1, 12):
            await cluster.client.trigger("j", request_id=str(number))
            await cluster.advance(60)
        await cluster.client.cancel_runs([(await cluster.client.trigger("j", delay="1h")).name])
        yield cluster


async def test_percentiles_are_those_of_the_successes_in_the_period(cluster):
    found = await durations(cluster)
    assert [each.seconds for each in (found.p50, found.p90, found.p99, found.max)] == [5, 9, 10, 10]
    assert [group.max.seconds for group in found.groups] == list(range(1, 12))
    assert not found.truncated
    recent = await durations(cluster, period=timedelta(minutes=3))
    assert ([group.max.seconds for group in recent.groups], recent.p50.seconds) == ([9, 10, 11], 9)
    assert not (await durations(cluster, period=timedelta(minutes=1))).HasField("p50")
    with pytest.raises(InvalidArgument, match="period"):
        await durations(cluster, period=timedelta(days=-1))
    with pytest.raises(NotFound):
        await durations(cluster, "absent")


async def test_a_long_history_is_cut_and_grouped(cluster, monkeypatch):
    monkeypatch.setattr(_durations, "RUNS_MAX", 10)
    monkeypatch.setattr(_durations, "GROUPS_MAX", 3)
    found = await durations(cluster)
    assert found.truncated
    assert [(g.run_count, g.failed_count, g.p50.seconds, g.longest_run) for g in found.groups] == [
        (3, 0, 4, "default/j/manual-5"),
        (3, 0, 7, "default/j/manual-8"),
        (3, 1, 10, "default/j/manual-11"),
    ]
