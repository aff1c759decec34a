"""The simulation with archives finds planted faults."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.product_sim.archived import play_sharded
from tocsin_node.archive import reading, spans, writing
from tocsin_node.archive.postponed import Postponed
from tocsin_node.archive.upkeep import Upkeep

SEEDS = seeds(play_sharded, 30)

MUTATIONS = (
    Mutation("a replay doubles runs", writing._add_runs, "zip(repeated)", "()", noticed_by=SEEDS),
    Mutation("deleted runs stay", Upkeep._fate, "else SWEPT", "else KEPT", noticed_by=SEEDS),
    Mutation("pruned runs are erased", Upkeep._fate, "KEPT if", "SWEPT if", noticed_by=SEEDS),
    Mutation(
        "a refill stops after one page", reading.page, "if is_cut:", "if False:", noticed_by=SEEDS
    ),
    Mutation(
        "a move counts as a deletion",
        Upkeep._is_missing,
        " and state.sharding.owns(namespace_of(name))",
        "",
        noticed_by=SEEDS,
    ),
    Mutation(
        "a span claims postponed runs",
        spans.before,
        "limit is None or",
        "True or",
        noticed_by=SEEDS,
    ),
    Mutation(
        "an evicted run stays postponed",
        Postponed._release,
        "chain(state.changed_runs, state.altered)",
        "state.altered",
        noticed_by=SEEDS,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=AssertionError)
