"""Each oracle for undone work finds a fault of release 0.8.0 in random histories."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.undone.simulation import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.by_request import recreating
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.service.paging.problems import ProblemScan

SEEDS_MAX = 200


def _by(oracle):
    """Plays the swarm's seeds of this kind, with only that oracle."""

    def search():
        for seed in range(8, 16 * SEEDS_MAX, 16):
            try:
                play(seed, oracles=[oracle])
            except Violation as violation:
                print(violation)
                if f" {oracle}: " in str(violation):
                    raise

    return search


MUTATIONS = (
    Mutation(
        "a later success takes a failed time off the list",
        undone.is_latest_only,
        "return not (",
        "return True or (",
        noticed_by=_by("Listed"),
    ),
    Mutation(
        "a repair gives an evicted run other idempotency keys",
        recreating.pending,
        "new_run(job, entry.run,",
        'new_run(job, entry.run + "~repair",',
        noticed_by=_by("Advice"),
    ),
    Mutation(
        "the next success ends the page",
        ProblemScan.undone,
        "if counts.loud:",
        "if counts.loud and name in state.streaks:",
        noticed_by=_by("Paged"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
