"""Twin seeds find a worker or leader that takes a log for stored too early."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.swarm import twins
from tests.product_sim.swarm.run_logs import LogsInReports
from tests.scheduler_sim.simulation import Violation
from tocsin.worker._capture._logs import HeldLog
from tocsin_node.service.run_logs import LogService


def _search():
    for seed in range(100):
        try:
            twins.play(seed, LogsInReports)
        except Violation as violation:
            print(violation)
            if " RunLogs: " in str(violation):
                raise


MUTATIONS = (
    Mutation(
        "a worker waits for ever for a lost leader's answer",
        HeldLog.await_leader,
        "REPORTED_WITHIN_S",
        "GIVE_UP_S",
        noticed_by=_search,
    ),
    Mutation(
        "the leader confirms logs that the store refused",
        LogService.take_reported,
        "sum(stored) == count",
        "True",
        noticed_by=_search,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
