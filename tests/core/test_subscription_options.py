"""Subscriptions to streaks, summaries and alarms."""

import random

import pytest

from tests.support.subscriptions import JOB, OTHER, SUB, end, told
from tocsin_node.core import command as c
from tocsin_node.core.model import DEFAULT_EVENTS, EventKind, JobSpec, Notify, Overlap, RunState
from tocsin_node.core.rules.events import summaries
from tocsin_node.core.snapshot import restore, snapshot

DEAD, RECOVERED = EventKind.DEAD_LETTER, EventKind.RECOVERED
ALARMS = RAISED, CLEARED = EventKind.ALARM_RAISED, EventKind.ALARM_CLEARED


@pytest.fixture(autouse=True)
def _jobs(m):
    m.done(c.UseSchema(6))
    m.create(JOB, every_s=0)
    m.create(OTHER, every_s=0)


def subscribe(m, name=SUB, events=DEFAULT_EVENTS, **options):
    m.create(name, every_s=0, overlap=Overlap.ALLOW, notify=Notify(events, **options))


def play(m, outcomes):
    for outcome in outcomes:
        end(m, well=outcome == "+")


def streaks(m):
    return [(run.event.kind, run.event.streak) for run in m.runs(SUB)]


def events_of(run):
    return run.event.events or (run.event,)


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        (0, [(DEAD, 1), (RECOVERED, 1), (DEAD, 1), (DEAD, 2), (DEAD, 3), (RECOVERED, 3)]),
        (1, [(DEAD, 1), (RECOVERED, 1), (DEAD, 1), (RECOVERED, 3)]),
        (2, [(DEAD, 2), (RECOVERED, 3)]),
        (4, []),
    ],
)
def test_one_failure_of_a_streak_is_sent(m, after, expected):
    subscribe(m, after_failures=after)
    play(m, "-+---++")
    assert streaks(m) == expected
    assert not m.state.reported


def test_a_subscription_that_missed_the_nth_failure_gets_the_next(m):
    play(m, "--")
    subscribe(m, after_failures=1)
    play(m, "-")
    m.state = restore(snapshot(m.state))
    play(m, "-+")
    assert streaks(m) == [(DEAD, 3), (RECOVERED, 4)]


def test_recoveries_alone_follow_the_length_of_the_streak(m):
    subscribe(m, events=(RECOVERED,), after_failures=2)
    play(m, "-+--+")
    assert streaks(m) == [(RECOVERED, 2)]


def test_the_first_event_is_due_at_once_and_the_rest_after_the_interval(m):
    subscribe(m, summary_ms=60_000)
    subscribe(m, "team/hook")
    began_ms = m.now_ms
    play(m, "-")
    m.grant(m.runs(SUB)[0].name)
    m.now_ms += 5_000
    play(m, "--+")
    first, summary = m.runs(SUB)
    assert (first.event.kind, first.due_time_ms) == (DEAD, began_ms)
    assert (summary.event.kind, summary.ready_time_ms) == (EventKind.SUMMARY, began_ms + 60_000)
    assert [each.kind for each in summary.event.events] == [DEAD, DEAD, RECOVERED]
    assert told(m, "team/hook") == [DEAD, DEAD, DEAD, RECOVERED]
    m.now_ms += 60_000
    m.grant(summary.name)
    m.now_ms += 60_000
    play(m, "-")
    assert m.runs(SUB)[-1].due_time_ms == m.now_ms


@pytest.mark.parametrize("seed", range(10))
def test_each_event_is_in_one_delivery_although_senders_die(m, seed, monkeypatch):
    monkeypatch.setattr(summaries, "EVENTS_MAX", 4)
    dice = random.Random(seed)
    subscribe(m, events=(DEAD,), summary_ms=10_000)
    failed, delivered, seen = [], [], {}

    def deliver(run, *, dies):
        token = m.grant(run.name)
        assert seen.setdefault(run.name, run.event) == run.event, "a retry sends the same"
        if dies and not run.attempt_count:
            m.done(c.Expire(run.name, token))
        else:
            delivered.extend(each.run for each in events_of(run))
            m.succeed(run.name, token)

    def ready():
        waiting = (run for run in m.runs(SUB) if run.state is not RunState.SUCCEEDED)
        return [run for run in waiting if run.ready_time_ms <= m.now_ms]

    for _ in range(60):
        m.now_ms += dice.randrange(3_000)
        failed.append(end(m, dice.choice([JOB, OTHER]), well=False).name)
        if dice.random() < 0.1:
            m.state = restore(snapshot(m.state))
        for run in ready() if dice.random() < 0.5 else ():
            deliver(run, dies=dice.random() < 0.5)
    m.now_ms += 60_000
    for run in ready():
        deliver(run, dies=False)
    assert sorted(delivered) == sorted(failed)
    assert len(seen) < len(failed) / 2


def test_an_alarm_is_sent_once_and_only_to_those_who_ask(m):
    subscribe(m, "admin/alarms", ALARMS)
    subscribe(m)
    for count, text in [(1, "a"), (1, "a"), (2, "a\nb"), (1, "b"), (0, ""), (0, "")]:
        m.done(c.ReportAlarms("nodes", count, text))
        m.state = restore(snapshot(m.state))
    sent = [(run.event.kind, run.event.error_message) for run in m.runs("admin/alarms")]
    assert sent == [(RAISED, "a"), (RAISED, "a\nb"), (CLEARED, "b")]
    assert told(m) == []


def test_alarms_are_forgotten_with_their_last_subscription(m):
    subscribe(m, events=ALARMS)
    m.done(c.ReportAlarms("nodes", 1, "a"))
    m.done(c.DeleteJob(m.request(), SUB, 0, cancel_active=True))
    m.done(c.ReportAlarms("clock", 1, "a"))
    assert not m.state.alarms


@pytest.mark.parametrize(
    "notify", [Notify((DEAD,), after_failures=1), Notify((DEAD,), summary_ms=1_000)]
)
def test_the_options_wait_for_every_node_to_be_upgraded(m, notify):
    plan = c.Plan(m.now_ms, None, None)
    command = c.CreateJob(m.request(), SUB, JobSpec("h", notify=notify), (), plan)
    assert c.schema_needed(command) == 6
    assert c.decode(c.encode(command)) == command
