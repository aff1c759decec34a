"""One run or key stays undone while others succeed, and what its owner is told to do."""

import pytest

from tests.support.timeline import DAY, HOUR, Does, Timeline, ms
from tocsin_node.core import command as c
from tocsin_node.core.model import Need, Overlap

A, B = "default/a", "default/b"
SNOOZE = Does(0.1, "snooze", 10)


@pytest.fixture
def t():
    return Timeline()


def with_one_bad_key(t, does, overlap=Overlap.PER_KEY):
    """Another key succeeds every five minutes. It ends at minute 20."""
    t.job(A, does=lambda run: does if run.origin.key == "bad" else 1, overlap=overlap)
    for minute in range(0, 6 * HOUR, 5):
        t.at(minute, lambda: t.send(A, key="good"))
    t.until(20)


def keep_triggering(t, every, **options):
    for minute in range(20, 200, every):
        t.at(minute, lambda: t.send(A, key="bad", **options))


@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize("does", [SNOOZE, Does(18, "snooze", 1)])
def test_a_key_that_is_always_superseded_is_reported_once(t, does, delay):
    with_one_bad_key(t, does)
    keep_triggering(t, 15, delay_ms=ms(delay))
    t.until(45)
    t.fail_over()
    t.until(200)
    t.done(c.CancelKey(t.request(), A, "bad", ""))
    t.until(6 * HOUR)
    assert t.events() == [("blocked", 51 + delay), ("unblocked", 200)]
    assert "superseded" in t.incidents()[0].message


def test_a_superseded_run_that_succeeds_hands_on_no_wait(t):
    with_one_bad_key(t, 4)
    keep_triggering(t, 3)
    t.until(6 * HOUR)
    assert (t.events(), t.allowance(A)) == ([], (30, 30))


@pytest.mark.parametrize("how", ["trigger", "replacement", "reschedule"])
def test_a_key_that_is_put_off_for_long_is_due_from_its_new_time(t, how):
    with_one_bad_key(t, SNOOZE)
    t.send(A, key="bad")
    t.until(35)
    run = t.send(A, key="bad", delay_ms=ms(HOUR if how == "trigger" else 1))
    if how == "replacement":
        t.send(A, key="bad", delay_ms=ms(HOUR))
    elif how == "reschedule":
        t.done(c.RescheduleRun(t.request(), run, delay_ms=ms(HOUR), at_time_ms=0))
    t.until(3 * HOUR)
    assert t.events() == [("blocked", 35 + HOUR + 31)]


def test_an_incident_stays_open_until_its_jobs_last_overdue_run_ends(t):
    with_one_bad_key(t, SNOOZE, Overlap.ALLOW)
    first = t.send(A, key="bad")
    t.until(60)
    second = t.send(A, key="bad")
    t.until(100)
    t.cancel(first)
    t.until(140)
    assert [str(each.fix) for each in t.stalls(A)] == [f"tocsin job repair {A} --run {second}"]
    t.cancel(second)
    t.until(150)
    assert t.events() == [("blocked", 51), ("unblocked", 140)]


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_the_end_of_an_incident_says_if_its_run_was_only_cancelled(t, is_cancelled):
    t.job(A, does=5 * HOUR)
    run = t.send(A)
    t.until(4.5 * HOUR)
    if is_cancelled:
        t.cancel(run)
    t.until(DAY)
    began, ended = (each.incident.message for each in t.heard["default/ops"])
    assert began.endswith("is still running (if that is normal, set or raise finish_within)")
    fix = (
        f"tocsin job repair {A} --run {run}" if t.state.undone.get(A) else f"tocsin run retry {run}"
    )
    note = f"; the run was cancelled before it finished (to finish its work: {fix})"
    assert ended == began + note * is_cancelled


@pytest.mark.parametrize("finish_within", [0, 3 * HOUR])
def test_a_first_wait_for_a_later_job_gets_advice_that_works(t, finish_within):
    t.job(A, "0 3 * * *")
    needs = {"needs": (Need(A, same_day=True),), "needs_timeout_ms": ms(DAY)}
    t.job(B, "0 1 * * *", finish_within_ms=ms(finish_within), **needs)
    t.until(4 * DAY)
    fix = f"schedule {B} after {A}, or set its finish_within if this wait is normal"
    assert [each.fix for each in t.incidents()] == ([] if finish_within else [fix])
