"""The product simulation catches bugs in updating runs and in ending a backoff."""

from functools import partial

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.simulation import play
from tests.product_sim.test_updates import with_updates
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.by_request import following, reschedule, updating

MUTATIONS = (
    Mutation(
        "nothing is updated",
        following._decide,
        "_take(state, job, update, run)",
        "_keep(state, job, update, run, 0)",
    ),
    Mutation(
        "an update makes a timer ready",
        updating._store,
        "revision=state.index",
        "revision=state.index, ready_time_ms=0",
    ),
    Mutation(
        "ending a backoff adds attempts",
        reschedule.reschedule_run,
        "put_run(state, run)",
        "put_run(state, changed(run, attempt_count=0))",
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(
        mutation, caplog, default=seeds(partial(play, script=with_updates), 60), failures=Violation
    )
