"""Swarm seeds find a worker or leader that takes a log for stored too early."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.mutation.test_swarm import _by
from tests.scheduler_sim.simulation import Violation
from tocsin.worker._logs import HeldLog
from tocsin_node.service.run_logs import LogService

MUTATIONS = (
    Mutation(
        "a worker waits for ever for a lost leader's answer",
        HeldLog.await_leader,
        "REPORTED_WITHIN_S",
        "GIVE_UP_S",
        noticed_by=_by("RunLogs"),
    ),
    Mutation(
        "the leader confirms logs that the store refused",
        LogService.take_reported,
        "sum(stored) == count",
        "True",
        noticed_by=_by("RunLogs"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
