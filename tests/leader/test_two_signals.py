"""A stop and a slow run are reported apart, and each excuse covers only what it concerns."""

import pytest

from tests.support.timeline import DAY, FOREVER, HOUR, START_MS, Does, Timeline, ms
from tocsin_node.core import command as c
from tocsin_node.core.model import LISTING, FanOut, Need, Overlap, RetryPolicy, ScopeKind
from tocsin_node.leader.blocked.stuck import StuckRuns

A, B = "default/a", "default/b"
OFTEN, NIGHTLY = "*/15 * * * *", "0 0 * * *"
FAIL, SNOOZE = Does(0.1, "fail"), Does(0.1, "snooze", 20)
PATIENT = RetryPolicy(99, initial_backoff_ms=ms(20), max_backoff_ms=ms(HOUR))


@pytest.fixture
def t():
    return Timeline()


def deliveries(t, cron=OFTEN, overlap=Overlap.ALLOW):
    """A job that has succeeded by minute 50. Returns a dict of what particular runs do instead."""
    special = {}
    t.job(A, cron, lambda run: special.get(run.name, 1), overlap=overlap, retry=PATIENT)
    for minute in () if cron else (0, 15, 30):
        t.at(minute, lambda: t.send(A))
    t.until(50)
    return special


def stop(t, does):
    healthy = t.handlers[A]
    t.handlers[A] = lambda run: does if healthy(run) == 1 else healthy(run)


def rows(t, job=A):
    found = StuckRuns(t.state, t.now_ms, t.fleet.serving).of(t.state.jobs[job])
    return [(each.run.name, str(each.why)) for each in found]


def billing(t, count, minutes, **options):
    """A nightly job whose listing has `count()` parts."""

    def work(run):
        if run.part_name == LISTING:
            return Does(0.1, parts=" ".join(f"c{number}" for number in range(count())))
        return minutes(run) if callable(minutes) else minutes

    t.job(A, NIGHTLY, work, fan_out=FanOut(1, (LISTING,), max_parallel=2), **options)


@pytest.mark.parametrize("cron", [OFTEN, "0 * * * *"])
def test_a_run_in_its_backoff_is_quiet_while_others_succeed(t, cron):
    special = deliveries(t, cron)
    special[run := t.send(A)] = FAIL
    t.until(12 * HOUR)
    assert (t.events(), rows(t)) == ([], [(run, "backoff")])


def test_a_lone_run_that_keeps_failing_is_reported():
    t = Timeline()
    special = deliveries(t, cron="")
    special[run := t.send(A)] = FAIL
    t.until(5 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", 81)], [(run, "retrying")])


def test_a_backoff_is_no_longer_excused_once_no_other_run_succeeds(t):
    special = deliveries(t, cron="")
    special[run := t.send(A)] = FAIL
    for minute in range(60, 200, 20):
        t.at(minute, lambda: t.send(A))
    t.until(5 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", 181 + 31)], [(run, "retrying")])


def test_a_backoff_is_not_excused_while_the_other_runs_fail_for_good(t):
    special = deliveries(t)
    special[run := t.send(A)] = FAIL
    t.until(70)
    stop(t, Does(0.1, "give up"))
    t.until(3 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", 61 + 31)], [(run, "retrying")])


def test_a_backoff_is_not_excused_if_a_run_waits_behind_it(t):
    special = deliveries(t, overlap=Overlap.PER_KEY)
    special[run := f"{A}/20270301T010000Z"] = FAIL
    for minute in range(60, 200, 10):
        t.at(minute, lambda key=str(minute): t.send(A, key=key))
    t.until(3 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", 91)], [(run, "retrying")])


def test_a_backoff_is_not_excused_if_another_job_needs_the_run(t):
    special = deliveries(t)
    t.job(B, "0 2 * * *", needs=(Need(A),), needs_timeout_ms=ms(DAY), finish_within_ms=ms(DAY))
    special[run := f"{A}/20270301T010000Z"] = FAIL
    t.until(3 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", 151)], [(run, "retrying")])


def test_a_retry_that_hangs_is_slow_from_the_end_of_its_backoff(t):
    special = deliveries(t)
    special[run := t.send(A)] = FAIL
    t.until(51)
    special[run] = FOREVER
    ready = (t.state.runs[run].ready_time_ms - START_MS) / ms(1)
    t.until(3 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", round(ready + 31))], [(run, "retrying")])


def test_slow_retries_do_not_delay_the_report_of_a_stop(t):
    special = deliveries(t)
    for _ in range(2):
        special[run := t.send(A)] = FAIL
        t.until(t.minute + 8 * HOUR)
        del special[run]
        t.until(t.minute + 13 * HOUR)
    stop(t, FAIL)
    t.until(t.minute + 3 * HOUR)
    assert t.events() == [("blocked", 42 * HOUR + 60 + 31)]


@pytest.mark.parametrize("slow", [FAIL, FOREVER, SNOOZE], ids=["backoff", "hang", "snooze"])
@pytest.mark.parametrize("does", [FAIL, FOREVER], ids=["fail", "hang"])
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_slow_run_does_not_hide_a_stop(t, slow, does, fails_over):
    special = deliveries(t)
    special[t.send(A)] = slow
    t.until(350)
    if fails_over:
        t.fail_over()
    stop(t, does)
    t.until(9 * HOUR)
    first = [] if slow is FAIL else [("blocked", 81)]
    assert t.events() == [*first, ("blocked", 391)]
    assert t.incidents()[-1].blocked_by == f"{A}/20270301T060000Z"


def test_a_failover_just_before_its_report_does_not_let_a_slow_run_hide_a_stop(t):
    special = deliveries(t)
    special[t.send(A)] = FOREVER
    t.until(350)
    stop(t, FOREVER)
    t.until(390.5)
    t.fail_over()
    t.until(9 * HOUR)
    assert t.events() == [("blocked", 81), ("blocked", 392)]


def test_a_key_that_is_held_up_does_not_hide_a_stop(t):
    special = deliveries(t, overlap=Overlap.PER_KEY)
    special[t.send(A, key="k")] = FOREVER
    t.at(51, lambda: t.send(A, key="k"))
    t.until(350)
    stop(t, FOREVER)
    t.until(9 * HOUR)
    assert t.events() == [("blocked", 82), ("blocked", 391)]


def test_a_second_stop_is_reported_while_a_run_of_the_first_still_hangs(t):
    special = deliveries(t)
    for minute in "00", "15", "30":
        special[f"{A}/20270301T01{minute}00Z"] = FOREVER
    t.until(350)
    stop(t, FOREVER)
    t.until(9 * HOUR)
    assert t.events() == [("blocked", 91), ("blocked", 391)]


def test_a_job_that_waited_for_a_hung_run_is_named_when_its_own_hangs(t):
    t.worker.slots = 1
    t.job(B, "1 * * * *")
    special = deliveries(t)
    special[first := t.send(A)] = t.handlers[B] = FOREVER
    t.pause(A)
    t.until(2 * HOUR)
    t.cancel(first)
    t.until(4 * HOUR)
    assert [each.blocked_by for each in t.incidents()] == [first, f"{B}/20270301T010100Z"]


@pytest.mark.parametrize("slow", [FOREVER, None], ids=["slow run", "stop"])
def test_an_upgrade_repeats_no_event(slow):
    t = Timeline(11)
    special = deliveries(t)
    special[t.send(A)] = FOREVER
    if slow is None:
        stop(t, FOREVER)
    t.until(3 * HOUR)
    t.done(c.UseSchema(12))
    t.until(6 * HOUR)
    assert t.events() == [("blocked", 81)]


def test_an_allowance_from_before_an_upgrade_still_holds():
    t = Timeline(11)
    t.job(A, NIGHTLY, 3 * HOUR)
    t.until(4 * DAY - 1)
    t.done(c.UseSchema(12))
    t.fail_over()
    t.until(9 * DAY)
    assert (t.events(), t.allowance(A)) == ([], (9 * HOUR, 9 * HOUR))


@pytest.mark.parametrize(
    ("fault", "day", "minutes"),
    [(None, 4, []), ("hang", 4, [31]), ("stranded", 4, [4 * HOUR + 1]), ("stranded", 7, [544])],
)
def test_a_nightly_wait_from_before_there_were_clocks_raises_no_event(fault, day, minutes):
    """The job keeps only 20 hours of runs, so the upgrade finds none that waited."""
    t = Timeline(10)
    t.job(A, "0 * * * *")
    t.is_stranded = lambda _: t.minute % DAY < 3 * HOUR
    t.until(4 * DAY - 1)
    t.done(c.UseSchema(12))
    t.fail_over()
    t.until((noon := day * DAY + 12 * HOUR) - 1)
    if fault == "hang":
        t.handlers[A] = FOREVER
    elif fault == "stranded":
        t.is_stranded = lambda _: True
    t.until(9 * DAY)
    since_upgrade = [minute for _, minute in t.events() if minute >= 4 * DAY - 1]
    assert [minute - noon for minute in since_upgrade] == minutes


def test_a_long_list_whose_parts_succeed_is_not_reported(t):
    billing(t, lambda: 3 if t.minute < 3 * DAY else 100, 0.85)
    t.until(4 * DAY - 1)
    assert (len(t.successes[A]), t.events()) == (4, [])


def test_before_the_upgrade_a_long_list_is_reported_but_no_part_is_blamed():
    t = Timeline(11)
    billing(t, lambda: 3 if t.minute < 3 * DAY else 100, 0.85)
    t.until(3 * DAY + 32)
    (incident,) = t.incidents()
    assert (incident.blocked_by, "tocsin" in incident.fix) == ("", False)
    assert "72 of 100 parts succeeded" in incident.message
    assert [why for _, why in rows(t)] == ["waiting"]


def test_only_the_part_that_hangs_is_blamed_and_once(t):
    night = f"{A}/20270304T000000Z"
    billing(t, lambda: 20, lambda run: FOREVER if run.name == f"{night}@c3" else 5)
    t.until(3 * DAY + 40)
    assert rows(t) == [(f"{night}@c3", "running")]
    t.until(4 * DAY - 1)
    assert t.events() == [("blocked", 3 * DAY + 36)]
    assert t.incidents()[0].blocked_by == f"{night}@c3"


def test_a_job_that_waits_for_a_long_list_blames_no_part(t):
    billing(t, lambda: 3 if t.minute < 3 * DAY else 100, 0.85)
    t.job(B, NIGHTLY, needs=(Need(A),), needs_timeout_ms=ms(DAY))
    t.until(3 * DAY + 32)
    (incident,) = t.incidents()
    assert (incident.jobs, incident.blocked_by, rows(t), rows(t, B)) == ((B,), "", [], [])
    assert "parts succeeded" in incident.message


def test_cancelling_a_parent_keeps_its_progress(t):
    billing(t, lambda: 60, 5, overlap=Overlap.QUEUE_ALL)
    t.until(3 * DAY + 1)
    t.send(A)
    t.until(3 * DAY + 2 * HOUR)
    t.cancel(f"{A}/20270304T000000Z")
    t.until(4 * DAY - 1)
    assert (len(t.successes[A]), t.events()) == (4, [])


@pytest.mark.parametrize("holds_up", [False, True])
def test_work_whose_progress_rises_is_reported_but_not_to_be_stopped(t, holds_up):
    special = deliveries(t, OFTEN if holds_up else "", Overlap.QUEUE_ALL)
    special[run := t.send(A)] = FOREVER
    for minute in range(51, 100):
        t.at(minute, lambda: t.worker.progress_times_ms.update({run: t.now_ms}))
    t.until(100)
    (incident,), (stall,) = t.incidents(), t.stalls(A)
    for each in incident, stall:
        assert (each.blocked_by, "tocsin" in str(each.fix)) == ("", False)
        assert "progress is still rising" in each.message
    assert rows(t) == [(run, "moving")]
    t.until(110)
    assert (rows(t), t.stalls(A)[0].blocked_by) == ([(run, "running")], run)


def test_a_plain_pause_and_its_end_do_not_excuse_a_timer(t):
    special = deliveries(t)
    special[run := t.send(A, delay_ms=ms(HOUR))] = SNOOZE
    t.pause(A)
    t.until(3 * HOUR)
    t.resume(A)
    t.fail_over()
    t.until(5 * HOUR)
    assert (t.events(), rows(t)) == ([("blocked", 141)], [(run, "snoozing")])


def test_a_plain_pause_does_not_excuse_a_timer_that_misses_its_deadline(t):
    t.job(A, start_deadline_ms=ms(5))
    t.send(A, delay_ms=ms(HOUR))
    t.pause(A)
    t.is_stranded = lambda _: True
    t.until(3 * HOUR)
    assert t.events() == [("blocked", 91)]


@pytest.mark.parametrize("scope", ["job", "queue"])
def test_no_pause_excuses_a_running_attempt(t, scope):
    special = deliveries(t, cron="")
    special[run := t.send(A)] = FOREVER
    t.until(51)
    if scope == "job":
        t.pause(A, hold=True)
    else:
        t.done(c.PauseGate(t.request(), ScopeKind.QUEUE, "default", True, ""))
    t.until(2 * HOUR)
    assert rows(t) == [(run, "running")]
    assert ([each.blocked_by for each in t.incidents()][-1], t.events()[-1][1]) == (run, 81)


def test_a_hold_excuses_the_runs_that_it_holds_but_not_a_later_trigger(t):
    special = deliveries(t, cron="")
    special[t.send(A)] = SNOOZE
    t.until(51)
    t.pause(A, hold=True)
    special[exempt := t.send(A)] = SNOOZE
    t.until(3 * HOUR)
    assert rows(t) == [(exempt, "snoozing")]
    assert [each.kind for each in t.incidents()] == ["held", "blocked"]


def test_a_silent_pause_keeps_back_the_event_but_the_run_is_stuck(t):
    special = deliveries(t, cron="")
    special[run := t.send(A)] = SNOOZE
    t.pause(A, silent=True, until_ms=START_MS + ms(DAY))
    t.until(3 * HOUR)
    assert (t.events(), rows(t)) == ([], [(run, "snoozing")])
    t.resume(A)
    t.until(5 * HOUR)
    assert t.events() == [("blocked", 3 * HOUR + 1)]


def test_a_cause_that_changes_and_returns_does_not_split_its_two_signals(t):
    special = deliveries(t)
    for _ in range(2):
        special[run := t.send(A)] = FAIL
        t.until(t.minute + 50)
        del special[run]
        t.until(t.minute + 13 * HOUR)
    stop(t, FAIL)
    t.until(t.minute + HOUR)
    for handlers in ((), ("h",)):
        t.fleet.worker.handlers = handlers
        t.until(t.minute + 30)
    t.until(t.minute + 3 * HOUR)
    assert [each.kind for each in t.incidents()] == ["blocked", "no_worker"]


def test_a_missing_worker_is_reported_once_although_each_run_misses_its_deadline(t):
    t.job(A, "0 * * * *", start_deadline_ms=ms(10))
    t.until(150)
    t.worker.queues = ()
    t.until(6 * HOUR)
    assert [each.kind for each in t.incidents()] == ["no_worker"]
