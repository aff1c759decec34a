"""Simulations find stalled standbys that cost leases, and parked ones that outlive a token."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by
from tests.scheduler_sim.simulation import Violation
from tests.scheduler_sim.test_standbys import revoke_before_a_failover
from tocsin.worker._connection import Connection
from tocsin_node.service.workers._parked import ParkedStream

STALLS = tuple(
    Mutation(
        f"a worker never doubts its open connections ({check})",
        Connection.failed,
        "self._review_links(failure)",
        "pass",
        noticed_by=_by(check),
    )
    for check in ("LeasesAreKept", "Twins")
)
MUTATIONS = (
    *STALLS,
    Mutation(
        "a parked stream's token is checked only when the stream opens",
        ParkedStream._serve_session,
        "self._context.check_access()",
        "pass",
        noticed_by=revoke_before_a_failover,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
