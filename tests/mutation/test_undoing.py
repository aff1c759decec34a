"""Swarm seeds find a `job reconcile` that lets a bad deploy run, or that loses a timer."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.by_request import reconciling

MUTATIONS = (
    Mutation(
        "retries and snoozed runs keep the bad definition",
        reconciling.is_affected,
        "if checks.ended(run) or",
        "if checks.ended(run) or run.state is RunState.RETRY_WAIT or",
        noticed_by=_by("Undone"),
    ),
    Mutation(
        "what cannot be updated is not held",
        reconciling._hold,
        "    pause = holds.pause_of(state, job.name)\n",
        "    return Applied()\n",
        noticed_by=_by("Undone"),
    ),
    Mutation(
        "the timers of a removed job are cancelled",
        reconciling.obstacle,
        "if run.origin.is_deferred or",
        "if",
        noticed_by=_by("Cancellations"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
