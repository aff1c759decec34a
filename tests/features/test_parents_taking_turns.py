"""After an edit forbids overlap, a job's started parents continue one at a time, and cheaply."""

import contextlib
import cProfile
import pstats
from itertools import groupby

import pytest

from tocsin import Worker
from tocsin.testing import Cluster

PARTS = 3


@contextlib.asynccontextmanager
async def edited(parent_count, **fields):
    """Yields a cluster without workers, whose parents had all started before the edit."""
    async with Cluster.embedded(patience=60) as cluster:
        await define(cluster, "allow", **fields)
        await cluster.client.trigger_many(["bill"] * parent_count)
        await cluster.advance(2)
        await define(cluster, "queue_all", **fields)
        await cluster.advance(2)
        yield cluster


async def define(cluster, overlap, **fields):
    await cluster.client.apply_job("bill", handler="bill", parts=PARTS, overlap=overlap, **fields)


async def serve(cluster, seconds):
    """Returns a list to which each call of the handler adds its parent."""
    worker, calls = Worker(slots=20), []

    @worker.handler("bill")
    async def bill(context):
        calls.append(context.run.partition("@")[0])
        await cluster.sleep(seconds)

    await cluster.serve(worker)
    return calls


@pytest.mark.parametrize("fields", [{}, {"max_parallel": 1}])
async def test_each_parent_ends_before_the_next_continues(fields):
    async with edited(4, **fields) as cluster:
        calls = await serve(cluster, 1)
        await cluster.advance(4 * PARTS + 2)
    assert [len(list(parts)) for _, parts in groupby(calls)] == [PARTS] * 4


async def test_an_edit_back_lets_them_all_continue():
    async with edited(4) as cluster:
        calls = await serve(cluster, 60)
        await cluster.advance(2)
        assert len(calls) == PARTS
        await define(cluster, "allow")
        await cluster.advance(2)
        assert len(calls) == 4 * PARTS


@pytest.mark.slow
async def test_a_part_costs_about_the_same_with_ten_times_as_many_parents():
    async def calls_per_part(parent_count):
        async with edited(parent_count) as cluster:
            with cProfile.Profile() as profile:
                calls = await serve(cluster, 0)
                await cluster.advance(2)
        assert len(calls) == parent_count * PARTS
        counts = pstats.Stats(profile).stats.items()
        return sum(each[1] for (path, *_), each in counts if "tocsin_node" in path) / len(calls)

    assert await calls_per_part(150) < 1.2 * await calls_per_part(15)
