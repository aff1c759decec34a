"""A task that cleans up after its cancellation can still use the client."""

import asyncio
import contextlib

import pytest

from tests.support import api
from tocsin import AsyncClient, InvalidArgument, NotFound


@pytest.fixture
async def client(tmp_path):
    async with api.running(api.config(tmp_path, 1)) as cluster:
        await cluster.leader()
        addresses = list(cluster.config.api_addresses().values())
        async with AsyncClient(addresses, timeout=60) as client:
            yield client


async def get_job(client):
    await client.get_job("default/missing")


async def watch_runs(client):
    await anext(client.watch_runs(filter="no_such_key=1"))


@pytest.mark.parametrize(("call", "error"), [(get_job, NotFound), (watch_runs, InvalidArgument)])
async def test_an_error_during_the_cleanup_is_not_another_cancellation(client, call, error):
    steps = []

    async def work():
        try:
            steps.append("started")
            await asyncio.Event().wait()
        finally:
            with pytest.raises(error):
                await call(client)
            steps.append("cleaned up")

    task = asyncio.create_task(work())
    await api.until(lambda: steps)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    assert steps == ["started", "cleaned up"]
