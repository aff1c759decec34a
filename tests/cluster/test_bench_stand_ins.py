"""The benchmarks' stand-ins send what real workers send."""

import asyncio

import pytest

from bench.fleet._steps import store_jobs
from bench.fleet.cases import parse_case
from bench.fleet.company import STANDBY_RELEASE, running
from bench.fleet.due_time import DueTime
from bench.fleet.trial import Trial
from tocsin.worker._link._token_expiry import FIRST_AFTER

pytestmark = pytest.mark.slow

TEAMS = 120  # enough to be paced
# By how much the counts per worker may differ. The number of heartbeats depends on timing.
TOLERANCES = {"frames": 1.5, "calls": 0.5, "dials": 0.5, "streams": 0.5, "channels": 0.5}


@pytest.mark.parametrize("version", ["", STANDBY_RELEASE], ids=["parked", "not parked"])
async def test_stand_ins_send_what_real_workers_send_in_a_failover(version):
    async with running(TEAMS) as company:
        await store_jobs(company, "work", range(TEAMS))
        trial = Trial(company, busy=0)
        trial.fleets = [
            company.start_real_workers(range(0, TEAMS, 2), version=version),
            await company.start_stand_ins(range(1, TEAMS, 2), version=version),
        ]
        await trial.until_connected()
        await trial.until_covered()
        due = DueTime(trial, parse_case("1s,kill@-2"), "hourly", idle_s=0, logs=0)
        await due.prepare(asyncio.create_task(trial.until_covered()))
        await asyncio.sleep(FIRST_AFTER + 1)  # A new real worker asks once when its token expires.

        before = [fleet.counts() for fleet in trial.fleets]
        await due.measure()
        real, scripted = (
            fleet.counts() - earlier for fleet, earlier in zip(trial.fleets, before, strict=True)
        )

    print(f"real: {real}\nscripted: {scripted}")
    assert (due.found["started"], due.found["doubled"]) == (TEAMS, 0)
    for name, tolerance in TOLERANCES.items():
        assert abs(real[name] - scripted[name]) <= tolerance * TEAMS / 2, name
