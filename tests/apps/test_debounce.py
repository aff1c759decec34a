"""Runs the guide's debounce as it is printed."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from tocsin import ApiError, Worker
from tocsin.testing import Cluster

GUIDE = Path(__file__).parents[2] / "docs/guide/applications.md"


@pytest.mark.parametrize("empty", [None, ""])
async def test_the_guides_debounce_runs_once_for_each_burst(empty):
    worker, calls, row = Worker(app="shop"), [], {"id": 1, "run": empty}

    @worker.job
    async def reindex(shop: int):
        calls.append(shop)

    names = {"reindex": reindex, "ApiError": ApiError}
    blocks = GUIDE.read_text().split("```")
    (code,) = (each for each in blocks if "reindex.reschedule(" in each)
    exec(code.removeprefix("python"), names)  # noqa: S102

    def edit():
        shop = SimpleNamespace(**row)
        shop.save = lambda update_fields: row.update({k: getattr(shop, k) for k in update_fields})
        names["reindex_soon"](shop)

    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        for bursts in range(2):
            for _ in range(3):
                await asyncio.to_thread(edit)
                await cluster.advance("4m")
            assert calls == [1] * bursts
            await cluster.advance("2m")
            assert calls == [1] * (bursts + 1)
