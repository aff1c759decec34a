"""Random swarm seeds find an answer to an edit that differs from what then happens."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.swarm.seeds import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.service.jobs.outlook import Prediction


def _search():
    for seed in range(0, 2_000, 4):  # the plain seeds, which are the quickest
        try:
            play(seed)
        except Violation as violation:
            print(violation)
            if " Predictions: " in str(violation):
                raise


MUTATIONS = (
    Mutation(
        "the answer takes the pause from the definition",
        Prediction._of_pause,
        "if not job.paused or",
        "if not spec.start_paused or",
        noticed_by=_search,
    ),
    Mutation(
        "the answer gives the next run of the earlier definition",
        Prediction._next_due_ms,
        "return job.due_time_ms",
        "return (self.before or job).due_time_ms or job.due_time_ms",
        noticed_by=_search,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
