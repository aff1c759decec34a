"""Async handlers that wait for other runs."""

import asyncio
import contextlib
import threading

import pytest

from tests.support.async_waiting import until
from tocsin import Cancelled, RunFailed, WaitTimeout, Worker
from tocsin.client import _blocked_loop
from tocsin.testing import Cluster
from tocsin_node.service.access import leases

pytestmark = pytest.mark.slow

WAITS = {
    "run": lambda client, run: run.wait(20),
    "name": lambda client, run: client.wait_run(run.name, 20),
    "list": lambda client, run: client.wait_for_runs([run], 20),
}


@pytest.fixture
async def cluster(monkeypatch):
    monkeypatch.setattr(_blocked_loop, "CHECK_EVERY_S", 0.2)
    async with Cluster.embedded() as cluster:
        yield cluster


async def page(ctx):
    await asyncio.sleep(0)
    return 7


async def serving(cluster, **functions):
    worker = Worker(app="shop")
    jobs = [worker.job(name, max_attempts=1)(function) for name, function in functions.items()]
    await cluster.serve(worker)
    await worker.sync_async()
    return jobs


@contextlib.asynccontextmanager
async def another_worker(cluster, handler):
    """Offers the async handler as `page`, on a loop of its own."""
    worker = Worker(worker_id="another", slots=1)
    worker.add_handler("page", handler)
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(cluster.serve(worker), loop))
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.mark.parametrize("is_async_client", [False, True])
async def test_a_handler_awaits_a_run_of_its_own_worker(cluster, caplog, is_async_client):
    async def summary():
        run = await pages.using(cluster.client if is_async_client else None).trigger_async()
        return (await run.wait_async(20, check=True)).result_json

    pages, summaries = await serving(cluster, page=page, summary=summary)
    run = await summaries.trigger_async()
    assert (await run.wait_async(20, check=True)).result_json == 7
    assert "wait_async" not in caplog.text


async def test_an_awaited_wait_has_a_timeout_and_a_check(cluster):
    (pages,) = await serving(cluster, page=page)
    run = await pages.using(delay="1h").trigger_async()
    with pytest.raises(WaitTimeout):
        await run.wait_async(0.05)
    await cluster.client.cancel_runs([run.name])
    with pytest.raises(RunFailed):
        await run.wait_async(20, check=True)


@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
async def test_a_blocking_wait_for_a_run_that_needs_the_loop_raises(cluster, wait):
    (pages,) = await serving(cluster, page=page)
    run = pages.trigger()
    with cluster.sync_client() as client, pytest.raises(RuntimeError, match="wait_async"):
        wait(client, run)
    assert (await run.wait_async(20)).result_json == 7


async def test_a_blocking_wait_for_a_plain_handler_works_and_warns_once(cluster, caplog):
    def slow():
        threading.Event().wait(3 * _blocked_loop.CHECK_EVERY_S)
        return 7

    slows, _ = await serving(cluster, slow=slow, page=page)
    assert [slows.trigger().wait(20).result_json for _ in range(2)] == [7, 7]
    assert caplog.text.count("wait_async") == 1


async def test_a_blocking_wait_on_another_thread_does_not_warn(cluster, caplog):
    (pages,) = await serving(cluster, page=page)
    assert (await asyncio.to_thread(pages.trigger().wait, 20)).result_json == 7
    assert "wait_async" not in caplog.text


async def test_a_blocking_wait_continues_while_another_worker_has_the_run(cluster, monkeypatch):
    monkeypatch.setattr(_blocked_loop, "OTHERS_WITHIN_S", 0.2)
    started, is_waiting = threading.Event(), threading.Event()

    async def slow(ctx):
        started.set()
        await until(is_waiting.is_set)
        await asyncio.sleep(4 * _blocked_loop.CHECK_EVERY_S)
        return 8

    own = Worker()
    own.add_handler("page", page)
    await cluster.client.apply_job("page", handler="page")
    async with another_worker(cluster, slow):
        with cluster.sync_client() as client:
            run = client.trigger("page")
            await until(started.is_set)
            await cluster.serve(own)
            is_waiting.set()
            assert run.wait(20).result_json == 8


async def test_a_blocking_wait_raises_if_no_other_worker_takes_the_run(cluster, monkeypatch):
    monkeypatch.setattr(_blocked_loop, "OTHERS_WITHIN_S", 0.5)
    started, may_end = asyncio.Event(), asyncio.Event()

    async def held(ctx):
        started.set()
        await may_end.wait()

    own = Worker()
    own.add_handler("page", held)
    await cluster.client.apply_job("page", handler="page")
    await cluster.serve(own)
    with cluster.sync_client() as client:
        run = client.trigger("page")
        await started.wait()
        async with another_worker(cluster, page):
            with pytest.raises(RuntimeError, match="wait_async"):
                run.wait(20)
        may_end.set()
        await run.wait_async(20, check=True)


async def test_a_worker_recognizes_itself_under_its_principals_name(cluster, monkeypatch):
    monkeypatch.setattr(leases, "instance_id", lambda _, chosen: f"shop/worker/{chosen}")
    (pages,) = await serving(cluster, page=page)
    run = pages.trigger()
    with pytest.raises(RuntimeError, match="wait_async"):
        run.wait(10)
    await run.wait_async(20, check=True)


async def test_a_blocking_wait_ends_when_its_own_attempt_must_stop(cluster):
    is_waiting, raised = threading.Event(), []

    def summary():
        run = pages.using(delay="1h").trigger()
        with cluster.sync_client() as client:
            try:
                client.wait_run(run.name, 20, progress=lambda _: is_waiting.set())
            except BaseException as error:
                # A wait that is part of the clean-up still works.
                client.cancel_runs([run.name])
                raised.append((type(error), run.wait(20).state))
                raise

    pages, summaries = await serving(cluster, page=page, summary=summary)
    run = await summaries.trigger_async()
    await until(is_waiting.is_set)
    await cluster.client.cancel_runs([run.name])
    assert (await run.wait_async(30)).state == "CANCELLED"
    assert raised == [(Cancelled, "CANCELLED")]
