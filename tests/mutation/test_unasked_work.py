"""Random swarm seeds find work that nobody asked for, and bounds that change a result."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.swarm.seeds import VARIATIONS, play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store import history
from tocsin_node.service.jobs._repair_undone import UndoneRepairs

# Other kinds of seed are skipped, to save time.
WITH_REPAIRS = range(10, 3_000, 16)
WITH_LOW_BOUNDS = range(1, 5_000, 8 * len(VARIATIONS))


def _by(check, seeds):
    def search():
        for seed in seeds:
            try:
                play(seed)
            except Violation as violation:
                print(violation)
                if f" {check}: " in str(violation):
                    raise

    return search


MUTATIONS = (
    Mutation(
        "the repair of a job takes its whole namespace",
        UndoneRepairs._plan,
        "name := parent.job or run",
        "name := run",
        noticed_by=_by("Explained", WITH_REPAIRS),
    ),
    Mutation(
        "a trigger waits behind many held retries",
        holds.set_aside,
        "state.schema >= schemas.PASSES_MANY_RETRIES",
        "False",
        noticed_by=_by("Twins", WITH_LOW_BOUNDS),
    ),
    Mutation(
        "no run covers a time that the ledger has dropped",
        history.is_covered,
        "state.schema < schemas.COVERS_FORGOTTEN_TIMES",
        "True",
        noticed_by=_by("Twins", WITH_LOW_BOUNDS),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
