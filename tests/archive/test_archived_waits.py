"""Waiting for runs that only the archive still has."""

import asyncio

from tests.support import api
from tocsin import AsyncClient, RunState
from tocsin.client import _waiting


async def test_every_wait_finds_a_run_that_has_left_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(_waiting, "CHECK_EVERY_S", 0.2)
    config = api.config(tmp_path, 1, more="archive: {enabled: true}\nlimits: {runs_per_job: 1}")
    async with api.running(config), AsyncClient([*config.api_addresses().values()]) as client:
        await client.apply_job("resize", handler="resize")
        runs = [await client.trigger("resize") for _ in range(5)]
        early = asyncio.create_task(client.wait_for_runs(runs, 60))
        await client.cancel_runs([run.name for run in runs])

        ended = [await run.wait(60) for run in runs]
        assert sum(run.archived for run in ended) == 4
        ended += await early
        ended += await client.wait_for_runs(runs, 60)
        ended += [await client.wait_run(run.name, 60) for run in runs]
    assert [run.name for run in ended] == [run.name for run in runs] * 4
    assert {run.state for run in ended} == {RunState.CANCELLED}
