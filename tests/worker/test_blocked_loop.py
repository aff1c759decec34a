"""A worker whose `async` handler blocks the event loop."""

import asyncio
import contextlib
import threading
import time
from datetime import timedelta

import pytest

from tocsin import Worker

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def serving(node, worker):
    """Runs the worker on a thread of its own, so that it cannot block the test."""
    task = asyncio.create_task(asyncio.to_thread(asyncio.run, worker.serve()))
    stream = await node.accept()
    stream.welcome()
    try:
        yield stream
    finally:
        worker.abort()
        await task


def blocking_worker(kit, node):
    worker, started, unblock = Worker([node.address], slots=4), [], threading.Event()

    @worker.handler
    async def work(ctx):
        started.append(ctx.run)
        unblock.wait(kit.PATIENCE + 1)

    return worker, started, unblock


def offered(stream):
    return stream.credits()[-1].slots


async def test_it_returns_its_other_runs_offers_no_slots_and_names_the_handler(kit, caplog):
    node = await kit.node()
    worker, started, unblock = blocking_worker(kit, node)
    async with serving(node, worker) as stream:
        stream.assign(kit.item("a/b/1", 1), kit.item("a/b/2", 1))
        stream.confirm(1)
        assert (await stream.report("a/b/2", 1)).released
        await stream.until(lambda: offered(stream) == 0)
        # The session does not wait for the thread that writes its log records.
        await kit.until(lambda: "is blocking" in caplog.text)
        assert "handler 'work' (run a/b/1) is blocking" in caplog.text
        assert "unblock.wait(" in caplog.text

        unblock.set()
        await stream.until(lambda: offered(stream) == 1)
        for number, slots in (3, 2), (4, 4):
            stream.assign(kit.item(f"a/b/{number}", number), seq=number - 1)
            stream.confirm(number)
            await stream.credit(slots, number - 1)
    assert started == ["a/b/1", "a/b/3", "a/b/4"]


async def test_plain_handlers_still_get_the_free_slots(kit):
    node = await kit.node()
    worker, _, unblock = blocking_worker(kit, node)
    worker.add_handler("plain", lambda ctx: unblock.set())
    async with serving(node, worker) as stream:
        stream.assign(kit.item("a/b/1", 1), kit.item("a/b/2", 1))
        stream.confirm(1)
        assert (await stream.report("a/b/2", 1)).released
        await stream.until(lambda: offered(stream) == 3)
        stream.assign(kit.item("a/b/3", 2, handler="plain"), seq=2)
        stream.confirm(2)
        assert (await stream.report("a/b/3", 2)).HasField("result")


async def test_an_attempt_that_is_stopped_before_its_call_is_released(kit):
    node = await kit.node()
    worker = Worker([node.address])

    @worker.handler(timeout=timedelta(seconds=0.3))
    async def work(ctx):
        time.sleep(0.4)  # noqa: ASYNC251

    async with serving(node, worker) as stream:
        stream.assign(kit.item("a/b/1", 1), kit.item("a/b/2", 1))
        stream.confirm(1)
        assert (await stream.report("a/b/2", 1)).released
