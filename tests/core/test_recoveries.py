"""A subscription gets `recovered` when a job's last urgent undone work is done or dismissed."""

import pytest

from tests.core import test_failing_keys as keys
from tests.core.test_parent_turns import execute, trigger
from tests.core.test_silence import finish, heard, moved, pause, restored, resume, wait
from tests.support.machine import NAME
from tests.support.subscriptions import JOB, SUB
from tocsin_node.core import command as c
from tocsin_node.core.model import EventKind, Notify, Overlap

BOTH = EventKind.DEAD_LETTER, EventKind.RECOVERED


def watch(m, events=BOTH, schema=13, **options):
    m.done(c.UseSchema(schema))
    m.create(JOB, every_s=0, overlap=Overlap.ALLOW)
    m.create(SUB, every_s=0, notify=Notify(events, **options), overlap=Overlap.ALLOW)


def failed(m, key=""):
    run = m.done(c.TriggerJob(m.request(), JOB, None, key=key)).name
    finish(m, run, ok=False)
    return run


def repair(m, run):
    m.done(c.RetryRuns(m.request(), (run,)))
    finish(m, run, ok=True)


def dismiss_run(m, run):
    m.done(c.DismissRuns(m.request(), JOB, (run,)))


def dismiss_all(m, run):
    m.done(c.DismissFailures(m.request(), JOB, None, None))


def cancel_key(m, run):
    m.done(c.CancelKey(m.request(), JOB, m.state.runs[run].origin.key, ""))


@pytest.mark.parametrize("settle", [repair, dismiss_run, dismiss_all, cancel_key])
@pytest.mark.parametrize("after_failures", [0, 1])
def test_recovered_waits_for_the_last_undone_run(m, settle, after_failures):
    watch(m, after_failures=after_failures)
    first, second = failed(m, "a"), failed(m, "b")
    failures = heard(m)
    finish(m, ok=True)
    repair(m, first)
    assert heard(m) == failures
    m.state = moved(restored(m.state))
    settle(m, second)
    assert heard(m) == [*failures, "recovered"]
    finish(m, ok=True)
    dismiss_all(m, second)
    assert heard(m) == [*failures, "recovered"]


def test_schema_12_sends_recovered_for_any_success_and_for_no_dismissal(m):
    watch(m, schema=12)
    dismiss_all(m, failed(m))
    failed(m)
    assert heard(m) == ["dead_letter"] * 2
    finish(m, ok=True)
    assert heard(m) == ["dead_letter", "dead_letter", "recovered"]


@pytest.mark.parametrize(("after_failures", "count"), [(0, 6), (1, 2), (2, 2), (4, 0)])
def test_each_series_of_failures_is_reported_while_recovered_waits(m, after_failures, count):
    watch(m, after_failures=after_failures)
    for _ in range(2):
        runs = [failed(m) for _ in range(3)]
        finish(m, ok=True)
    assert heard(m) == ["dead_letter"] * count
    dismiss_all(m, runs[0])
    assert heard(m)[count:] == (["recovered"] if count else [])


def test_a_pause_does_not_lose_the_end_of_a_series_that_was_reported(m):
    watch(m, after_failures=1)
    failed(m)
    finish(m, ok=True)
    pause(m, SUB)
    dismiss_all(m, failed(m))
    resume(m, SUB)
    wait(m, 2)
    assert heard(m) == ["dead_letter", "recovered"]


def test_a_failure_during_a_silent_pause_is_reported_after_another_success(m):
    watch(m)
    run, other = m.trigger(JOB).name, m.trigger(JOB).name
    tokens = m.grant(run), m.grant(other)
    pause(m, seconds=5, silent=True)
    m.fail(run, tokens[0], retryable=False)
    m.succeed(other, tokens[1])
    resume(m)
    wait(m, 7)
    assert heard(m) == ["dead_letter"]


def test_a_subscription_to_recoveries_alone_gets_the_end_of_a_long_series(m):
    watch(m, BOTH[1:], after_failures=2)
    runs = [failed(m), failed(m)]
    finish(m, ok=True)
    for run in runs:
        assert heard(m) == []
        repair(m, run)
    assert heard(m) == ["recovered"]


@pytest.mark.parametrize("after_failures", [0, 3])
def test_the_success_of_a_failing_key_does_not_end_another_keys_failure(after_failures):
    m = keys.watched(13, after_failures=after_failures, pause_after_failures=0)
    keys.fail(m, 3)
    m.fail(run := trigger(m, "other"), m.grant(run), retryable=False)
    execute(m)
    assert {kind for kind, _ in keys.events(m)} == {"dead_letter"}
    m.done(c.DismissFailures(m.request(), NAME, None, None))
    assert keys.events(m)[-1][0] == "recovered"
