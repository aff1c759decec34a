"""Simulations find stalled standbys that cost leases, and parked ones that outlive a token."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by, _is_plain
from tests.product_sim.swarm import connections
from tests.product_sim.swarm.seeds import VARIATIONS, Swarm
from tests.scheduler_sim.simulation import Violation
from tests.scheduler_sim.test_standbys import revoke_before_a_failover
from tocsin.worker._link._connection import Connection
from tocsin_node.service.workers._parked import ParkedStream


def _stalls(seed):
    kind = connections.in_some_seeds(Swarm, seed, is_paced=seed % 5 == 4)
    return _is_plain(seed) and kind is not Swarm


def _has_twin_with_standbys(seed):
    return seed % 8 == 1 and VARIATIONS[seed // 8 % len(VARIATIONS)] is connections.WithStandbys


STALLS = tuple(
    Mutation(
        f"a worker never doubts its open connections ({check})",
        Connection.failed,
        "self._policy.gives_up_links(failure, self._pool.links())",
        "False",
        noticed_by=_by(check, among),
    )
    for check, among in (("LeasesAreKept", _stalls), ("Twins", _has_twin_with_standbys))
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
