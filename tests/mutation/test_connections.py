"""Swarm seeds find that stalled standbys cost leases, as they did in release 0.7.0."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by
from tests.scheduler_sim.simulation import Violation
from tocsin.worker._connection import Connection

MUTATIONS = tuple(
    Mutation(
        f"a worker never doubts its open connections ({check})",
        Connection.failed,
        "self._review_links(failure)",
        "pass",
        noticed_by=_by(check),
    )
    for check in ("LeasesAreKept", "Twins")
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
