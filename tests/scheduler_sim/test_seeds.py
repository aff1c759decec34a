"""The first seeds of the scheduler simulation. `make chaos SIM=scheduler` plays 2,000."""

import pytest

from tests.scheduler_sim.simulation import play


@pytest.mark.parametrize("seed", range(100))
def test_runs_execute_as_recorded_and_everything_recovers(seed):
    play(seed)
