"""Random crowds find faults in the window, the announced times and the load balancer's standbys."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught
from tests.product_sim.crowds.simulation import Play
from tests.scheduler_sim.simulation import Violation
from tocsin.worker._link._connection import Connection
from tocsin.worker._link._heartbeats import Heartbeats
from tocsin.worker._link._standbys import Standbys as WorkerStandbys
from tocsin_node.leader.dispatch.due_times import DueTimes
from tocsin_node.leader.dispatch.standbys import Standbys
from tocsin_node.leader.dispatch.window import Window
from tocsin_node.service.workers.stream import SessionStream

SEEDS_MAX = 300


def _by(check):
    def search():
        for seed in range(SEEDS_MAX):
            try:
                Play(seed, verbose=False, is_varied=True).play()
            except Violation as violation:
                print(violation)
                if f" {check}: " in str(violation):
                    raise

    return search


MUTATIONS = (
    Mutation(
        "dead workers keep their turns",
        Window.expire,
        "while self.turns",
        "while False",
        noticed_by=_by("SameWork"),
    ),
    Mutation(
        "every worker hears of a crowd's time",
        DueTimes.plan,
        "self.workers.update(needed)",
        "needed.update({each.instance_id: None for each in sessions}); self.workers.update(needed)",
        noticed_by=_by("OwnTimesOnly"),
    ),
    Mutation(
        "a ready worker may be silent for longer",
        SessionStream.pulse,
        ">= QUIET_PULSES_MAX:",
        ">= QUIET_PULSES_MAX + 4 * bool(self._pace and self._pace.ready_in_ms):",
        noticed_by=_by("NoRunForTheSilent"),
    ),
    Mutation(
        "a first renewal is postponed beyond the lease",
        Heartbeats._regular_due,
        "min(due, max(last + self._leased_every(), postponed))",
        "max(last + self._leased_every(), self._first_renewal + self._shortest)",
        noticed_by=_by("HealthyWorkersStay"),
    ),
    Mutation(
        "a new leader waits until runs are due",
        Standbys._take_due_times,
        "if self._uncalled:",
        "if False:",
        noticed_by=_by("CalledAhead"),
    ),
    Mutation(
        "workers ignore the cluster's number of connections",
        WorkerStandbys._proxied_max,
        "or self._planned_max ",
        "",
        noticed_by=_by("BalancedConnections"),
    ),
    Mutation(
        "a relayed session stays on its follower",
        Connection._reason_to_leave,
        "self._policy.take_shortcut(stream.link)",
        "False",
        noticed_by=_by("OnTime"),
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog, failures=Violation)
