"""Each failure that paged on 0.9.0 still has a series, whatever schema stored it.

That release raised `TocsinJobFailing` or `TocsinJobNotSucceeding` for these. Its other alerts are
unchanged. tests/system/test_paging_rules.py takes each kind of series to its alert.
"""

import pytest

from tests.service.test_job_series import FAIL, OFTEN, ONCE, A
from tests.support.timeline import FOREVER, Does, Timeline, ms
from tocsin_node.core import command as c
from tocsin_node.core.model import After, EventKind, Need, Notify, Overlap
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.schemas import FLOOR
from tocsin_node.planning import undone
from tocsin_node.service.problems.scan import ProblemScan

B = "default/b"


def a_time_of_a_latest_only_job(t):
    t.job(A, OFTEN, FAIL, retry=ONCE)
    t.until(2)
    return "undone"


def a_time_of_a_job_that_needs_each(t):
    t.job(A, OFTEN, FAIL, retry=ONCE, overlap=Overlap.QUEUE_ALL)
    t.until(2)
    return "undone"


def a_time_before_a_cancelled_one(t):
    a_time_of_a_latest_only_job(t)
    t.handlers[A] = Does(FOREVER)
    t.until(6)
    (run,) = t.state.active.get(A, ())
    t.cancel(run)
    t.until(8)
    return "undone"


def a_run_of_a_fixed_delay(t):
    t.job(A, does=FAIL, retry=ONCE, fixed_delay_ms=ms(60))
    t.until(65)
    return "undone"


def a_run_after_another_job(t):
    t.job(B, OFTEN)
    t.job(A, does=FAIL, retry=ONCE, after=(After(B),))
    t.until(4)
    return "undone"


def a_run_whose_needs_were_not_met(t):
    t.job(B, OFTEN, Does(FOREVER))
    t.job(A, OFTEN, needs=(Need(B),), needs_timeout_ms=ms(1))
    t.until(2)
    (run,) = t.runs(A)
    t.done(c.FailUnmet(run.name, t.state.index, "b is late"))
    return "undone"


def a_triggered_run(t):
    t.job(A, does=FAIL, retry=ONCE)
    t.send(A)
    t.until(2)
    return "undone"


def a_triggered_run_before_a_success(t):
    a_triggered_run(t)
    t.handlers[A] = 1
    t.send(A)
    t.until(4)
    return "undone"


def a_triggered_run_that_was_dropped(t):
    t.job(A, does=FAIL, retry=ONCE, keep_runs=1)
    for minute in 2, 4:
        t.send(A)
        t.until(minute)
    t.handlers[A] = 1
    t.done(c.RetryRuns(t.request(), (t.runs(A)[-1].name,)))
    t.until(6)
    assert not failed_runs.count(t.state, A)
    assert A in t.state.dropped_runs
    return "undone"


def a_delivery(t):
    t.create(A, every_s=0, notify=Notify((EventKind.DEAD_LETTER,)), queue="messages", retry=ONCE)
    t.create(B, every_s=0, retry=ONCE)
    failed = t.trigger(B).name
    t.fail(failed, t.grant(failed), retryable=False)
    (delivery,) = t.runs(A)
    t.fail(delivery.name, t.grant(delivery.name), retryable=False)
    return "blocked"


def a_success_window(t):
    t.job(A, must_succeed_within_ms=ms(5))
    t.until(6)
    t.done(c.RaiseAlert(A, t.state.jobs[A].uid))
    return "overdue"


def a_schedule_that_cannot_be_planned(t):
    t.job(A, OFTEN)
    t.state.alerts.plan_failed(t.state.jobs[A], "unknown zone", t.now_ms)
    return "blocked"


FAILURES = (
    a_time_of_a_latest_only_job,
    a_time_of_a_job_that_needs_each,
    a_time_before_a_cancelled_one,
    a_run_of_a_fixed_delay,
    a_run_after_another_job,
    a_run_whose_needs_were_not_met,
    a_triggered_run,
    a_triggered_run_before_a_success,
    a_triggered_run_that_was_dropped,
    a_delivery,
    a_success_window,
    a_schedule_that_cannot_be_planned,
)


def paged_on_0_9(state):
    """That release's conditions, for a job that nobody has dismissed."""
    is_failing = undone.failure_since_success(state, A) or failed_runs.count(state, A)
    return is_failing or A in state.dropped_runs or state.alerts.has(A)


def paged_kinds(t):
    scan = ProblemScan(t.state, t.now_ms, lambda queue, handler: None)
    found = filter(None, [*scan.undone(), *scan.steps([list(t.state.jobs)])])
    return [each.kind for each in found if each.job.name == A]


@pytest.mark.parametrize("schema", [11, 12, 13])
@pytest.mark.parametrize("failure", FAILURES)
def test_it_pages_before_and_after_the_upgrade_is_finalized(failure, schema):
    t = Timeline(schema)
    kind = failure(t)
    assert paged_on_0_9(t.state)
    for upgraded in range(max(schema, FLOOR), c.SCHEMA + 1):
        t.one(c.UseSchema(upgraded))
        assert paged_kinds(t) == [kind]
