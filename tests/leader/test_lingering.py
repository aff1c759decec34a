"""While triggers are frequent, a success that nothing waits for shares the next trigger's entry.

The client, the services and the worker are real, and time is virtual. These nodes give each
proposal an entry, so the shape `sparse` of `make cost` checks that the two share one.
"""

import asyncio
import contextlib
import functools
import inspect
from unittest import mock

import pytest

from bench.cost.cluster import Cluster
from tocsin import AsyncClient, Job, OverlapPolicy, Queue, RunState, Worker
from tocsin_node.runtime.gathering import FREQUENT_MS, GATHER_MS

AT_ONCE_S = 0.01
GATHER_S = GATHER_MS / 1_000


class Shop:
    """A task whose handler returns when the test says so."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.client = AsyncClient(cluster.router())
        self.started = []
        self._ends = {}

    @property
    def state(self):
        return self.cluster._leader().group.replica.state

    async def open(self, *others, **settings):
        settings.setdefault("overlap_policy", OverlapPolicy.ALLOW)
        await self.client.apply_jobs([Job(name="task", handler="work", **settings), *others])
        worker = Worker(slots=8)
        worker.add_handler("work", self._work)
        self.cluster.serve(worker)
        await asyncio.sleep(1)

    async def _work(self, ctx):
        self.started.append(ctx.run)
        await self._ends.setdefault(ctx.run, asyncio.Event()).wait()

    async def trigger(self, count=2):
        runs = [await self.client.trigger("task") for _ in range(count)]
        await asyncio.sleep(0.06)  # A worker holds back the reports of shorter attempts.
        return runs

    async def end(self, run):
        self._ends[run.name].set()
        await asyncio.sleep(AT_ONCE_S)

    def has_ended(self, run):
        return self.state.runs[run.name].state.name == "SUCCEEDED"


def in_shop(test):
    @functools.wraps(test)
    def run(**arguments):
        cluster = Cluster(1_800_000_000_000)

        async def play():
            await cluster.start_nodes()
            try:
                await test(Shop(cluster), **arguments)
            finally:
                others = asyncio.all_tasks() - {asyncio.current_task()}
                for task in others:
                    task.cancel()
                await asyncio.gather(*others, return_exceptions=True)

        with contextlib.closing(cluster.loop), mock.patch("time.monotonic", cluster.loop.time):
            cluster.loop.run_until_complete(play())

    run.__signature__ = _without_shop(test)
    return run


def _without_shop(test):
    signature = inspect.signature(test)
    return signature.replace(parameters=list(signature.parameters.values())[1:])


@in_shop
async def test_a_success_is_proposed_with_the_next_trigger(shop):
    await shop.open()
    first, _ = await shop.trigger()
    await shop.end(first)
    assert not shop.has_ended(first)
    await shop.client.trigger("task")
    await asyncio.sleep(AT_ONCE_S)
    assert shop.has_ended(first)


@in_shop
async def test_a_success_is_stored_soon_if_no_trigger_comes(shop):
    await shop.open()
    first, _ = await shop.trigger()
    await shop.end(first)
    await asyncio.sleep(GATHER_S)
    assert shop.has_ended(first)


@pytest.mark.parametrize(("count", "pause_s"), [(1, 0), (2, FREQUENT_MS / 1_000)])
@in_shop
async def test_a_success_is_stored_at_once_while_triggers_are_rare(shop, count, pause_s):
    await shop.open()
    first, *_ = await shop.trigger(count)
    await asyncio.sleep(pause_s)
    await shop.end(first)
    assert shop.has_ended(first)


@pytest.mark.parametrize("awaited", [0, 1])
@in_shop
async def test_a_success_is_stored_at_once_if_a_caller_waits_for_its_worker(shop, awaited):
    await shop.open()
    runs = [await shop.client.trigger("task") for _ in range(2)]
    waiting = asyncio.create_task(runs[awaited].wait())
    await asyncio.sleep(0.06)
    await shop.end(runs[0])
    assert shop.has_ended(runs[0])
    assert waiting.done() == (awaited == 0)


@in_shop
async def test_a_caller_that_begins_to_wait_gets_a_lingering_success_at_once(shop):
    await shop.open()
    first, _ = await shop.trigger()
    await shop.end(first)
    assert not shop.has_ended(first)
    assert (await first.wait(AT_ONCE_S)).state is RunState.SUCCEEDED


@pytest.mark.parametrize(
    "settings",
    [
        {"overlap_policy": OverlapPolicy.QUEUE_ALL},
        {"max_concurrent_runs": 1},
        {"concurrency_key": "db"},
    ],
)
@in_shop
async def test_the_next_run_of_a_job_or_key_starts_at_once(shop, settings):
    await shop.open(**settings)
    first, second = await shop.trigger()
    assert shop.started == [first.name]
    await shop.end(first)
    assert shop.started == [first.name, second.name]


@in_shop
async def test_the_next_run_of_a_full_queue_starts_at_once(shop):
    await shop.open()
    await shop.client.set_queue(Queue(name="default", max_concurrent_runs=1))
    first, second = await shop.trigger()
    assert shop.started == [first.name]
    await shop.end(first)
    assert shop.started == [first.name, second.name]


@in_shop
async def test_a_follower_starts_at_once(shop):
    await shop.open(Job(name="next", handler="work", after=["task"]))
    first, _ = await shop.trigger()
    await shop.end(first)
    assert shop.started[-1].startswith("default/next/")
