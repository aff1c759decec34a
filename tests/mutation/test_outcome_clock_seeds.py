"""Swarm seeds notice undone work that is not reported."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by
from tests.scheduler_sim.simulation import Violation
from tocsin_node.leader.stalls.clocks import Clocks

MUTATIONS = (
    Mutation(
        "the first clock is off",
        Clocks.of,
        "self._first_clock(job, runs, owed, baseline, allowance)",
        "None",
        noticed_by=_by("OnCall"),
    ),
    Mutation(
        "the second clock is off",
        Clocks.of,
        "self._second_clock(job, runs, baseline, allowance)",
        "None",
        noticed_by=_by("OnCall"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
