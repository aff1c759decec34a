"""An attempt's objects and threads are released, however it ends."""

import asyncio
import functools
import gc
import threading
import weakref

import pytest

from tests.support import async_waiting
from tocsin import TimedOut, Worker

RUN = "a/job/run"


class Held:
    pass


until = functools.partial(async_waiting.until, within_s=20, every_s=0.01)


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


async def connected(node):
    stream = await node.accept()
    await stream.frame("hello")
    stream.welcome()
    return stream


@pytest.mark.parametrize("hooked", [False, True])
@pytest.mark.parametrize("ending", ["raises", "stops", "stops and returns"])
@pytest.mark.parametrize("how", ["thread", "interrupt", "async", "decorated"])
@pytest.mark.usefixtures("no_collector")
async def test_a_handlers_variables_are_freed_without_a_collection(
    kit, how, ending, hooked, caplog
):
    caplog.set_level("ERROR", "tocsin.worker")  # pytest keeps each record, with its traceback
    references, threads = [], []

    def work(ctx):
        held = Held()
        references.append(weakref.ref(held))
        threads.append(threading.current_thread())
        ctx.on_stop(lambda cause: (held, ctx))
        if ending == "raises":
            raise KeyError
        try:
            ctx.control.stop(TimedOut("the attempt timed out"))
            ctx.check()
        except TimedOut:
            if ending == "stops":
                raise

    async def work_async(ctx):
        await asyncio.sleep(0)
        work(ctx)

    def decorated(ctx):
        return work_async(ctx)

    node = await kit.node()
    worker = Worker([node.address])
    function = {"async": work_async, "decorated": decorated}.get(how, work)
    worker.add_handler("work", function, interrupt=how == "interrupt")
    if hooked:
        worker.after_attempt(lambda ctx, error: None)
    async with asyncio.TaskGroup() as group:
        group.create_task(worker.serve())
        stream = await connected(node)
        stream.assign(kit.item(RUN, 1))
        stream.acknowledge((await stream.report(RUN, 1)).lease)
        await until(lambda: references[0]() is None)
        worker.drain()
    await until(lambda: how in ("async", "decorated") or not threads[0].is_alive())


@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_quiet_worker_frees_the_cycles_that_a_handler_leaves(kit, is_old, monkeypatch):
    monkeypatch.setattr("tocsin.worker._capture._logging.print_by_default", lambda *_: None)
    references = []

    def work(ctx):
        held = Held()
        held.itself = held
        references.append(weakref.ref(held))
        if is_old:
            gc.collect(1)  # as when another attempt ends meanwhile

    node = await kit.node()
    worker = Worker([node.address])
    worker.add_handler("work", work)
    running = asyncio.create_task(asyncio.to_thread(worker.run))
    try:
        stream = await connected(node)
        stream.assign(kit.item(RUN, 1))
        stream.acknowledge((await stream.report(RUN, 1)).lease)
        await until(lambda: references[0]() is None)
    finally:
        worker.drain()
        await running
