"""Each rule for the runs that start alone is dropped once."""

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.scheduler_sim import test_crashing_tasks as tests
from tocsin_node.leader.dispatch.ahead import Ahead
from tocsin_node.leader.dispatch.lone_starts import LoneStarts, starts_alone
from tocsin_node.leader.dispatch.picking import Picker
from tocsin_node.leader.dispatch.placement import Placement
from tocsin_node.leader.dispatch.ready import ReadyOrder

_on_a_busy_worker = tests.test_a_run_that_has_lost_two_leases_starts_alone_on_a_busy_worker
_beside_crashes = seeds(tests.test_a_crashing_task_makes_no_short_run_fail, 40)

MUTATIONS = (
    Mutation("no run starts alone", Placement.place, "starts_alone(run)", "False", _beside_crashes),
    Mutation(
        "such a run joins the runs before it",
        ReadyOrder.pop,
        "first.starts_alone or ",
        "",
        tests.test_older_runs_do_not_take_such_a_run_along,
    ),
    Mutation(
        "a worker does not wait before such a run",
        Picker._fill,
        "(taken or self._waits_for_calm(sessions, session))",
        "taken",
        _on_a_busy_worker,
    ),
    Mutation(
        "a worker does not wait after such a run",
        Picker._fill,
        "if session.has_lone_start and",
        "if False and",
        _on_a_busy_worker,
    ),
    Mutation(
        "a new trigger does not wait after such a run",
        Ahead._idle_session,
        "if session.has_lone_start:",
        "if False:",
        seeds(tests.test_a_trigger_waits_for_a_run_that_has_just_started_alone, 20),
    ),
    Mutation(
        "one lost lease is enough",
        starts_alone,
        "== LOST_LEASES_MIN",
        ">= 1",
        tests.test_runs_that_have_lost_one_lease_start_together,
    ),
    Mutation(
        "an idle worker waits too",
        LoneStarts.must_wait,
        " and sessions.busy(session)",
        "",
        tests.test_the_next_run_does_not_wait_once_the_worker_is_idle,
    ),
    Mutation(
        "any number of runs start alone",
        Picker._fill,
        " and self._lone_starts.has_allowance(session)",
        "",
        tests.test_a_worker_starts_only_so_many_runs_alone,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog)
