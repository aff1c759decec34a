"""A key whose runs keep failing and being superseded is reported once per streak."""

import pytest

from tests.core.test_parent_turns import execute, trigger
from tests.core.test_replica_order import Pair
from tests.release.mixed_history import seen
from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core.model import DEFAULT_EVENTS, After, AttemptOutcome, Condition, Notify, Overlap
from tocsin_node.planning import planner

PAGER = "default/pager"


def watched(schema=10, pause_after_failures=1, **options):
    m = Pair()
    m.done(c.UseSchema(schema))
    m.create(
        every_s=0, overlap=Overlap.PER_KEY, pause_after_failures=pause_after_failures, keep_runs=1
    )
    m.create(PAGER, every_s=0, notify=Notify(DEFAULT_EVENTS, **options))
    return m


def fail(m, count, key="k", *, while_running=False):
    """Lets runs fail and be superseded, beside a healthy key."""
    for _ in range(count):
        m.fork()
        token = m.grant(run := trigger(m, key))
        if while_running:
            trigger(m, key)
        m.fail(run, token)
        trigger(m, key)
        execute(m, "healthy")


def events(m, name=PAGER):
    return [(run.event.kind, run.event.streak) for run in m.runs(name)]


@pytest.mark.parametrize("while_running", [False, True])
@pytest.mark.parametrize(("after_failures", "count"), [(0, 3), (1, 2), (5, 5)])
def test_each_streak_is_reported_once(while_running, after_failures, count):
    m = watched(after_failures=after_failures)
    fail(m, count - 1, while_running=while_running)
    assert events(m) == []
    fail(m, 3, while_running=while_running)
    assert events(m) == [("dead_letter", count)]
    execute(m)
    fail(m, count)
    assert events(m)[1:] == [("recovered", count + 2), ("dead_letter", count)]


@pytest.mark.parametrize(("schema", "expected"), [(11, [("dead_letter", 3)]), (12, [])])
def test_cancelling_a_run_that_is_already_superseded_ends_the_streak(schema, expected):
    m = watched(schema=schema)
    fail(m, 2)
    token = m.grant(run := trigger(m, "k"))
    m.done(c.CancelRuns(m.request(), (trigger(m, "k"), run), ""))
    trigger(m, "k")
    m.fail(run, token)
    assert events(m) == expected


def test_a_cancelled_key_does_not_count_as_recovered():
    m = watched(schema=11)
    fail(m, 3)
    m.done(c.CancelRuns(m.request(), (trigger(m, "k"),), ""))
    execute(m)
    assert events(m) == [("dead_letter", 3)]


def test_each_key_is_named_and_no_job_is_started_or_paused():
    m = watched()
    m.create("default/next", every_s=0, after=(After(NAME, Condition.FAILURE),))
    for key in "ab":
        fail(m, 3, key)
    assert [(run.event.error_kind, run.event.error_message) for run in m.runs(PAGER)] == [
        ("Boom", f"3 runs in a row failed and were superseded for key {key}") for key in "ab"
    ]
    assert not m.state.jobs[NAME].paused
    assert m.runs("default/next") == []


def test_a_success_ends_a_streak_and_a_snooze_neither_ends_nor_extends_it():
    m = watched()
    fail(m, 2)
    execute(m)
    fail(m, 2)
    for _ in range(3):
        m.done(c.Complete(run := trigger(m), m.grant(run), AttemptOutcome.FAILED, snooze_ms=1_000))
    assert events(m) == []
    fail(m, 1)
    assert events(m) == [("dead_letter", 3)]


@pytest.mark.parametrize("paused", [NAME, PAGER])
def test_a_report_that_a_pause_has_prevented_follows_the_next_failure(paused):
    m = watched()
    job = m.state.jobs[paused]
    plan = planner.settle(job, m.now_ms)
    m.done(c.PauseJob(m.request(), *seen(job), "", *plan, False, m.now_ms + 9_000, paused == NAME))
    fail(m, 4)
    assert events(m) == []
    m.now_ms += 3_600_000
    job = m.state.jobs[paused]
    m.done(c.ResumeJob(m.request(), *seen(job), *planner.resume(job, m.now_ms)))
    fail(m, 2)
    assert events(m) == [("dead_letter", 5)]


@pytest.mark.parametrize("after_failures", [0, 2])
def test_a_key_that_recovers_together_with_its_job_is_reported_once(after_failures):
    m = watched(after_failures=after_failures)
    fail(m, 3)
    m.fail(run := trigger(m, "other"), m.grant(run), retryable=False)
    execute(m)
    assert [kind for kind, _ in events(m)].count("recovered") == 1


def test_counting_begins_with_schema_10():
    m = watched(9)
    fail(m, 4)
    m.done(c.UseSchema(10))
    fail(m, 3)
    assert events(m) == [("dead_letter", 3)]
