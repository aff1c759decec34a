"""Decorators below `@worker.job` that return a coroutine, or supply an argument."""

import asyncio
import functools
import threading

import pytest

from tocsin import Worker
from tocsin.testing import Cluster, run_handler
from tocsin.worker._attempts._attempt import _ProcessCall


def plain(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def without_await(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def after_suspending(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        await asyncio.sleep(0)
        return function(*args, **kwargs)

    return wrapper


async def seven(ctx):
    await asyncio.sleep(0)
    return 7


@pytest.mark.parametrize("hooked", [False, True])
@pytest.mark.parametrize("wrap", [plain, without_await, after_suspending])
async def test_a_returned_coroutine_is_awaited_on_the_workers_loop(wrap, hooked):
    worker, events = Worker(app="shop"), []
    if hooked:
        worker.after_attempt(lambda ctx, error: events.append(error))

    @worker.job
    @wrap
    async def pay(ctx):
        events.append(asyncio.get_running_loop())
        return await seven(ctx)

    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        await pay.trigger_async()
        await cluster.advance(1)
        assert [run.result_json for run in await cluster.runs("pay")] == [7]
    assert events == [asyncio.get_running_loop()] + [None] * hooked
    assert (await run_handler(pay)).result == 7


def test_a_returned_coroutine_runs_without_a_loop():
    assert run_handler(plain(seven)).result == 7
    assert (
        _ProcessCall("a", plain(seven), b"", raw=False)(run_handler(lambda ctx: None).context)
        == b"7"
    )


async def test_cancelling_the_run_cancels_a_returned_coroutine():
    worker, started, ended = Worker(app="shop"), asyncio.Event(), threading.Event()

    @worker.job
    @plain
    async def pay():
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        run = await pay.trigger_async()
        await asyncio.wait_for(started.wait(), 10)
        await cluster.client.cancel_runs([run.name])
        assert await asyncio.to_thread(ended.wait, 10)


def test_an_argument_that_a_decorator_supplies_needs_a_default():
    def inject(function):
        return functools.wraps(function)(lambda **kwargs: function(db="main", **kwargs))

    with pytest.raises(TypeError, match="'db'; if a decorator supplies it, give it a default"):
        Worker().job("a", handler="a")(inject(lambda db: db)).payload()
    job = Worker().job("a", handler="a")(inject(lambda db=None: db))
    assert (job.payload(), run_handler(job).result) == (b"{}", "main")
