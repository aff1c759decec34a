"""Swarm seeds notice if the step to an agreed time shortens a wait."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.recovery import provisional


def _restarts(seed):
    return seed % 16 == 2


MUTATIONS = (
    Mutation(
        "the step moves delays, but no snooze or backoff",
        provisional._moved_ready_ms,
        "step.covers(from_ms)",
        "False",
        noticed_by=_by("NoEarlyEnd", _restarts),
    ),
    Mutation(
        "the step moves no wait",
        provisional.end,
        "_move_durations(state, step)",
        "pass",
        noticed_by=_by("NoEarlyEnd", _restarts),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
