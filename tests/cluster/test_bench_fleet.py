"""The fleet benchmark's scripted workers still speak the protocol."""

import pytest

from bench.fleet._steps import lost_attempts, start_long_attempts, store_jobs
from bench.fleet.company import running


@pytest.mark.slow
async def test_scripted_workers_of_both_kinds_hold_and_complete_runs():
    async with running(teams=3) as company:
        busy = await start_long_attempts(company, 2, paced=False)
        await company.start_workers(1, first_team=2).connected()

        for job in await store_jobs(company, "work", range(3)):
            run = await (await company.client.trigger(job)).wait(timeout=60)
            assert run.state == "SUCCEEDED"
        assert await lost_attempts(company, busy) == 0
