"""A covered time has the result of the run that covered it, whatever is run again later."""

import itertools

import pytest

from tests.core.test_results import FAILED, OK, History
from tests.support.machine import NAME, T0
from tocsin_node.core import command as c
from tocsin_node.core.model import RunState
from tocsin_node.core.rerun import RerunJob
from tocsin_node.planning import backfill


def covered():
    """The run of the first time also covers the second and third."""
    h = History(schema=7)
    for _ in range(3):
        h.due()
    return h


@pytest.mark.parametrize(("first", "again"), list(itertools.product([OK, FAILED], repeat=2)))
@pytest.mark.parametrize("is_evicted_first", [False, True])
def test_running_one_time_again_leaves_the_covered_times_alone(first, again, is_evicted_first):
    h = covered()
    h.end(h.name(1), first)
    if is_evicted_first:
        h.evict_all()
    for result in again, first, again:
        run = h.backfill(1, again=True)
        assert h.results() == [RunState.PENDING, first, first]
        h.end(run, result)
        assert h.results() == [result, first, first]
    h.evict_all()
    assert h.results() == [again, first, first]


def test_a_covering_run_that_ends_after_its_time_ran_again_decides_all_its_times():
    h = covered()
    h.end(h.backfill(1, again=True), OK)
    assert h.results()[1:] == [RunState.PENDING] * 2
    h.end(h.name(1), FAILED)
    h.evict_all()
    assert h.results() == [FAILED, FAILED, FAILED]


def test_a_successful_retry_of_the_covering_run_repairs_all_its_times():
    h = covered()
    h.end(h.name(1), FAILED)
    h.end(h.backfill(2, again=True), FAILED)
    h.retry(h.name(1))
    h.end(h.name(1), OK)
    assert h.results() == [OK, OK, OK]
    h.evict_all()
    assert h.results() == [OK, OK, OK]
    assert h.state.retention.results == {}


def test_what_is_kept_for_a_covering_run_goes_with_the_ledger():
    h = History(schema=7)
    for number in range(1, 40, 2):
        h.limits(runs_per_job=2, ledger_window_ms=60_000)
        h.due()
        h.due()
        h.end(h.name(number), FAILED)
        h.end(h.backfill(number, again=True), OK)
    assert 0 < len(h.state.retention.results["default/job"].covering) <= 4


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_backfill_with_a_reused_request_id_gets_the_existing_results(is_finished):
    h = History(schema=7)
    h.occur(FAILED)
    run = h.backfill(1, again=True)
    if is_finished:
        h.end(run, OK)
    uid, time_ms, request = h.state.jobs[NAME].uid, T0 + 10_000, run.partition("~")[2]
    plan = (RerunJob.of(NAME, uid, [time_ms]),)
    change = h.done(c.BeginBackfill(h.request(), NAME, uid, time_ms, time_ms, 2, 1, request, plan))
    h.done(backfill.piece(h.state, change, 1))
    if not is_finished:
        h.end(run, OK)
    assert h.state.reruns[change.id].jobs[0].between(T0, time_ms) == {time_ms: OK}


@pytest.mark.parametrize(("schema", "is_kept"), [(9, False), (10, True)])
def test_a_repair_keeps_the_ledger_of_each_job_that_it_lists(schema, is_kept):
    h = History(schema=schema)
    h.limits(ledger_window_ms=60_000)
    h.due()
    h.due()
    h.end(h.name(1), FAILED)
    time_ms = T0 + 20_000
    h.create("default/upstream")
    jobs = h.state.jobs["default/upstream"], h.state.jobs[NAME]
    plan = tuple(RerunJob.of(job.name, job.uid, [time_ms]) for job in jobs)
    h.done(
        c.BeginRepair(
            request=h.request(), from_ms=time_ms, to_ms=time_ms, jobs=plan, seen_index=h.state.index
        )
    )
    for _ in range(10):
        h.occur(OK)
    assert (h.state.ledger[NAME].range_at(time_ms) is not None) == is_kept
