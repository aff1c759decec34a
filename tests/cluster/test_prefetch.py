"""Real workers are killed and frozen while they hold prefetched runs."""

import pytest

from bench import crashes
from tests.docs.pages import ROOT

SLOTS = 8  # the library's default
RUNS = 400
TRIES = 10


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "freeze", "crash"])
async def test_a_fault_costs_prefetched_runs_only_their_first_attempt(fault, monkeypatch):
    monkeypatch.chdir(ROOT)
    crash_count = crashes.ATTEMPTS if fault == "crash" else 1
    for _ in range(TRIES):  # On a busy machine, the handler can seem too slow to be prefetched.
        async with crashes.running(nodes=1) as trial:
            found = await trial.measure(fault, RUNS, faults=1, backoff_s=0.5)
        assert found["lost"] == found["called_too_often"] == 0
        if fault == "crash":
            # Only a run that had a slot at both later crashes can fail.
            assert found["failed"] < SLOTS
            assert found["uncalled_retries"] < 2 * SLOTS
        else:
            assert found["failed"] == found["failed_uncalled"] == 0
        if found["uncalled_first_attempts"] > crash_count * SLOTS:  # more than slots can explain
            return
    pytest.fail(f"no fault in {TRIES} backlogs met a worker that held prefetched runs")
