"""Each of the leader's conditions for prefetching is dropped once."""

import functools

import pytest

from tests.mutation.mutant import Mutation, assert_caught, seeds
from tests.scheduler_sim import prefetching
from tests.scheduler_sim import test_prefetch as tests
from tocsin.worker._link._session import Session
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.leader.dispatch.picking import Picker
from tocsin_node.leader.dispatch.prefetch import may_wait
from tocsin_node.leader.dispatch.sessions import Sessions


def _by(kind):
    return functools.partial(tests.test_these_runs_are_never_prefetched, kind)


def _by_seeds(check):
    return seeds(lambda seed: prefetching.play_prefetching(seed, checks=[check]), 300)


_others_first = tests.test_free_slots_of_other_workers_come_first

MUTATIONS = (
    *(
        Mutation(f"a run is prefetched despite: {kind}", function, old, new, _by(kind))
        for kind, function, old, new in (
            ("two attempts", may_wait, ">= ATTEMPTS_MIN", ">= 2"),
            ("key", may_wait, "not spec.concurrency_key", "True"),
            ("job limit", may_wait, "not state.run_indexes[run.job].max_held", "True"),
            ("part limit", may_wait, "not spec.max_parallel", "True"),
            ("deadline", may_wait, "spec.start_deadline_ms is None", "True"),
            ("no retry after a drain", may_wait, "DRAINING not in", "None not in"),
            ("queue limit", Picker._fill, "room < UNLIMITED or ", ""),
            ("slow or unknown handler", Picker._may_prefetch, "session.prefetch_", "session."),
        )
    ),
    Mutation(
        "a retry is prefetched",
        may_wait,
        "attempt == 1",
        "attempt < run.max_attempts",
        tests.test_a_retry_is_never_prefetched,
    ),
    Mutation(
        "a queue prefetches while its workers crash",
        Picker._may_prefetch,
        "not sessions.prefetch_pauses.covers(ticket.spec.queue, state.time_ms)",
        "True",
        functools.partial(
            tests.test_prefetching_pauses_for_a_queue_that_has_lost_a_busy_worker, "death"
        ),
    ),
    Mutation(
        "only the first run of a turn is checked",
        Picker._fill,
        "batch.takes,",
        "None,",
        tests.test_a_long_turn_stops_at_a_slow_handler,
    ),
    Mutation(
        "a run fails without having started",
        may_wait,
        "run.max_attempts >= ATTEMPTS_MIN",
        "True",
        _by_seeds(prefetching.NoRunFailsUnstarted),
    ),
    Mutation(
        "a run is not checked again when it is sent",
        Dispatcher._assign,
        "prefetched and not prefetch.may_wait(state, run)",
        "False",
        tests.test_an_edit_during_the_grant_is_checked,
    ),
    Mutation(
        "a full worker goes before one with free slots",
        Sessions.least_loaded,
        "else PREFETCH_LOAD",
        "else -PREFETCH_LOAD",
        functools.partial(_others_first, ("green",)),
    ),
    Mutation(
        "a run is prefetched although a worker with a free slot has yet to be served",
        Picker._may_prefetch,
        "each in postponed or sessions.has_free_slot(each)",
        "False",
        tests.test_free_slots_come_first_even_if_their_worker_is_served_later,
    ),
    Mutation(
        "a returned run counts as released",
        Session._release,
        "withdrawn=lease.prefetched",
        "withdrawn=False",
        tests.test_runs_go_back_whenever_a_handler_overruns_and_use_no_attempt,
    ),
)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_bug_is_caught(mutation, caplog):
    assert_caught(mutation, caplog)
