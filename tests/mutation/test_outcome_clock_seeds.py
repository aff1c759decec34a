"""Swarm seeds notice undone work that is not reported."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.mutation.test_swarm import _by
from tests.product_sim.swarm.seeds import play
from tests.scheduler_sim.simulation import Violation
from tocsin_node.core import allowances
from tocsin_node.leader.blocked.clocks import JobClocks

MUTATIONS = (
    Mutation(
        "no job counts as stopped",
        JobClocks.expiries,
        "self.stopped()",
        "None",
        noticed_by=_by("OnCall", lambda seed: seed % 16 == 3),
    ),
    Mutation(
        "no run counts as slow",
        JobClocks.expiries,
        "self.slow()",
        "()",
        noticed_by=_by("OnCall", lambda seed: seed % 16 == 3),
    ),
    Mutation(
        "the time to report a stop is learned from the slowest run",
        allowances.of,
        "took.gap_or_due_ms",
        "took.due_ms",
        noticed_by=seeds(lambda count: play(16 * count + 3), 40),  # These give each job a fate.
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
