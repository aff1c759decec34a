"""Silent pauses, paused subscriptions, and the overdue events of a backlog."""

import pytest

from tests.support import transfers
from tests.support.subscriptions import JOB, SUB, subscribe
from tocsin_node.core import command as c
from tocsin_node.core.model import (
    ALARM_EVENTS,
    EventKind,
    Misfire,
    Need,
    Notify,
    Overlap,
    ScopeKind,
)
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.planning import planner

SCOPES = {ScopeKind.JOB: JOB, ScopeKind.QUEUE: "default", ScopeKind.NAMESPACE: "team"}


@pytest.fixture(autouse=True)
def schema(m):
    m.done(c.UseSchema(7))


def pause(m, name=JOB, kind=ScopeKind.JOB, *, seconds=0, silent=False):
    until_ms = seconds and m.now_ms + seconds * 1000
    if kind is not ScopeKind.JOB:
        return m.done(c.PauseGate(m.request(), kind, SCOPES[kind], True, "", until_ms, silent))
    job = m.state.jobs[name]
    seen = name, job.uid, job.version, job.mark_time_ms
    settled = planner.settle(job, m.now_ms, ())
    return m.done(c.PauseJob(m.request(), *seen, "", *settled, False, until_ms, silent))


def resume(m, name=JOB, kind=ScopeKind.JOB):
    if kind is not ScopeKind.JOB:
        return m.done(c.PauseGate(m.request(), kind, SCOPES[kind], False, ""))
    job = m.state.jobs[name]
    seen = name, job.uid, job.version, job.mark_time_ms
    return m.done(c.ResumeJob(m.request(), *seen, *planner.resume(job, m.now_ms, ())))


def wait(m, seconds):
    """Does what the leader's loops would, once a second."""
    for _ in range(seconds):
        m.now_ms += 1000
        job = m.state.jobs[JOB]
        if not job.paused and job.due_time_ms and job.due_time_ms <= m.now_ms:
            m.done(m.fire(JOB))
        if job.alert_due_ms and job.alert_due_ms <= m.now_ms:
            m.done(c.RaiseAlert(JOB, job.uid))
        for deadline in list(m.state.deadlines.values()):
            if deadline.until_ms <= m.now_ms:
                m.done(c.RaiseOverdue(deadline.name))
        for name in list(m.state.withheld):
            m.done(c.SendWithheld(name))


def finish(m, run=None, *, ok):
    run = run or m.trigger(JOB).name
    token = m.grant(run)
    m.succeed(run, token) if ok else m.fail(run, token, retryable=False)


def heard(m):
    return [str(run.event.kind) for run in m.runs(SUB)]


@pytest.mark.parametrize("kind", SCOPES)
@pytest.mark.parametrize("catches_up", [True, False])
def test_a_silent_pause_reports_only_what_remains(m, kind, catches_up):
    m.create(JOB, every_s=2, must_succeed_within_ms=8_000, finish_within_ms=4_000)
    subscribe(m, SUB, (EventKind.ALERT_RAISED, EventKind.ALERT_CLEARED, EventKind.OVERDUE))
    pause(m, kind=kind, seconds=15, silent=True)
    wait(m, 15)
    resume(m, kind=kind)
    wait(m, 1)
    assert heard(m) == []
    for _ in range(20):
        for run in list(m.state.pending.get(JOB, ())) if catches_up else ():
            finish(m, run, ok=True)
        wait(m, 1)
    assert sorted(heard(m)) == ([] if catches_up else ["alert_raised", "overdue"])
    assert not m.state.withheld


@pytest.mark.parametrize("paused", [JOB, SUB])
@pytest.mark.parametrize(
    ("before", "during", "expected"),
    [
        ("", "FF", ["dead_letter"]),
        ("", "FS", []),
        ("F", "", ["dead_letter"]),
        ("F", "S", ["dead_letter", "recovered"]),
        ("F", "FS", ["dead_letter", "recovered"]),
    ],
)
def test_failures_during_a_pause(m, paused, before, during, expected):
    m.create(JOB, every_s=0)
    subscribe(m, SUB, (EventKind.DEAD_LETTER, EventKind.RECOVERED))
    for result in before:
        finish(m, ok=result == "S")
    pause(m, paused, seconds=60, silent=paused == JOB)
    for result in during:
        finish(m, ok=result == "S")
    wait(m, 2)
    assert heard(m).count("dead_letter") == len(before)
    resume(m, paused)
    wait(m, 2)
    assert heard(m) == expected
    assert not m.state.withheld


@pytest.mark.parametrize("paused", [JOB, SUB])
@pytest.mark.parametrize(
    ("results", "expected"),
    [
        ("|F|", []),
        ("F|F|F", ["dead_letter"]),
        ("|FFF|FS", ["dead_letter", "recovered"]),
        ("F|FS|F", []),
        ("|FFSF|S", []),
        ("FF|F|F", ["dead_letter"]),
        ("FF|FSF|S", ["dead_letter", "recovered"]),
        ("FF|SFFS|", ["dead_letter", "recovered"]),
    ],
)
def test_after_failures_counts_across_a_pause(m, paused, results, expected):
    before, during, after = results.split("|")
    m.create(JOB, every_s=0)
    notify = Notify((EventKind.DEAD_LETTER, EventKind.RECOVERED), (), after_failures=2)
    m.create(SUB, every_s=0, notify=notify, overlap=Overlap.ALLOW)
    for result in before:
        finish(m, ok=result == "S")
    pause(m, paused, seconds=60, silent=paused == JOB)
    for result in during:
        finish(m, ok=result == "S")
    resume(m, paused)
    wait(m, 2)
    for result in after:
        finish(m, ok=result == "S")
    assert heard(m) == expected
    assert not m.state.withheld


@pytest.mark.parametrize(
    ("before", "during", "expected"),
    [
        ((), (1, 2), [("alarm_raised", "2 full")]),
        ((), (2, 1), [("alarm_raised", "1 full")]),
        ((), (1, 0), []),
        ((1,), (0,), [("alarm_raised", "1 full"), ("alarm_cleared", "1 full")]),
        ((1,), (2, 0), [("alarm_raised", "1 full"), ("alarm_cleared", "2 full")]),
    ],
)
def test_alarms_during_a_pause(m, before, during, expected):
    m.create(JOB, every_s=0)
    subscribe(m, SUB, tuple(sorted(ALARM_EVENTS)))
    for count in before:
        m.done(c.ReportAlarms("disk", count, f"{count} full"))
    pause(m, SUB)
    for count in during:
        m.done(c.ReportAlarms("disk", count, f"{count} full"))
    m.state = restored(m.state)
    wait(m, 1)
    assert len(heard(m)) == len(before)
    resume(m, SUB)
    wait(m, 2)
    assert [(str(run.event.kind), run.event.error_message) for run in m.runs(SUB)] == expected
    assert not m.state.withheld


def restored(state):
    return restore(snapshot(state))


def moved(state):
    """The target has home's copies of the queues, as every shard does."""
    target = transfers.empty_like(state)
    for gate in state.gates.values():
        if gate.kind is ScopeKind.QUEUE:
            target.put_gate(gate)
    return transfers.move(state, ["team"], target)


@pytest.mark.parametrize("carry", [restored, moved])
@pytest.mark.parametrize("kind", SCOPES)
def test_a_silence_and_its_events_survive(m, kind, carry):
    m.create(JOB, every_s=0)
    subscribe(m, SUB, (EventKind.DEAD_LETTER, EventKind.RECOVERED))
    run = m.trigger(JOB).name
    token = m.grant(run)
    pause(m, kind=kind, seconds=5, silent=True)
    m.fail(run, token, retryable=False)
    m.state = carry(m.state)
    wait(m, 4)
    assert heard(m) == []
    wait(m, 1)
    resume(m, kind=kind)
    wait(m, 2)
    assert [(str(each.event.kind), each.event.run) for each in m.runs(SUB)] == [
        ("dead_letter", run)
    ]
    assert not m.state.withheld


def test_a_resumed_subscription_hears_of_an_automatic_pause(m):
    m.create(JOB, every_s=0, pause_after_failures=1)
    subscribe(m, SUB, (EventKind.AUTO_PAUSED,))
    pause(m, SUB)
    finish(m, ok=False)
    resume(m, SUB)
    wait(m, 3)
    assert heard(m) == ["auto_paused"]


@pytest.mark.parametrize("kind", SCOPES)
def test_the_backlog_of_a_pause_is_overdue_once(m, kind):
    m.create(JOB, every_s=2, finish_within_ms=4_000, misfire=Misfire.ALL, overlap=Overlap.QUEUE_ALL)
    subscribe(m, SUB, (EventKind.OVERDUE,))
    pause(m, kind=kind)
    wait(m, 20)
    resume(m, kind=kind)
    wait(m, 10)
    assert heard(m) == ["overdue"]


def test_a_recovery_names_the_failed_time_and_who_needs_it(m):
    m.create(JOB)
    m.create("team/daily", every_s=86_400, needs=(Need(JOB),), needs_timeout_ms=60_000)
    subscribe(m, SUB, (EventKind.RECOVERED,))
    m.due(name=JOB)
    (failed,) = m.runs(JOB)
    finish(m, failed.name, ok=False)
    finish(m, ok=True)
    event = m.runs(SUB)[0].event
    assert event.failed_times_ms == (failed.nominal_time_ms,)
    assert (event.failed_time_count, event.needed_by) == (1, ("team/daily",))
