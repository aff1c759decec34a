"""Pauses that hold, brakes and finish deadlines in the state machine."""

import pytest
from msgspec.structs import replace

from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.model import (
    DEFAULT_EVENTS,
    After,
    EventKind,
    JobSpec,
    Misfire,
    Notify,
    Overlap,
    RunState,
    ScopeKind,
)
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.pauses import holds
from tocsin_node.planning import planner

UP, SUBSCRIPTION = "default/up", "default/ops"


@pytest.fixture
def m():
    """Afterwards, the state must survive a snapshot with its timers."""
    machine = Machine()
    machine.done(c.UseSchema(6))
    machine.create(SUBSCRIPTION, every_s=0, notify=Notify(DEFAULT_EVENTS))
    yield machine
    state = machine.state
    restored = snapshot.restore(snapshot.snapshot(state))
    assert snapshot.snapshot(restored) == snapshot.snapshot(state)
    assert restored.end_times.due(2 * T0, 1_000) == state.end_times.due(2 * T0, 1_000)


def seen(m):
    job = m.state.jobs[NAME]
    return m.request(), NAME, job.uid, job.version, job.mark_time_ms


def pause(m, **options):
    m.done(c.PauseJob(*seen(m), "why", *planner.settle(m.state.jobs[NAME], m.now_ms), **options))


def resumption(m, **options):
    return c.ResumeJob(*seen(m), *planner.resume(m.state.jobs[NAME], m.now_ms), **options)


def edit(m, **changes):
    job = m.state.jobs[NAME]
    m.done(c.UpdateJob(*seen(m), replace(job.spec, **changes), *planner.settle(job, m.now_ms)))


def waits(m, run):
    return m.refused(c.Grant(run, "w1", "w1")) is Reason.BLOCKED


def finish(m, job=NAME, *, fails=False):
    run = m.trigger(job).name
    token = m.grant(run)
    m.fail(run, token, retryable=False) if fails else m.succeed(run, token)
    return run


def events(m, kind):
    return [run.event for run in m.runs(SUBSCRIPTION) if run.event.kind is kind]


def overdue_after(m, seconds):
    m.now_ms += seconds * 1_000
    for deadline in m.state.end_times.due(m.now_ms, 100):
        m.done(c.RaiseOverdue(deadline.name))
    return events(m, EventKind.OVERDUE)


@pytest.mark.parametrize("overlap", [Overlap.QUEUE_ONE, Overlap.ALLOW])
def test_a_trigger_passes_held_runs_and_they_continue_after_the_resume(m, overlap):
    m.create(overlap=overlap)
    retrying, queued = m.trigger().name, m.trigger().name
    m.fail(retrying, m.grant(retrying))
    pause(m, hold=True)
    m.now_ms += 5_000
    assert waits(m, retrying)
    assert waits(m, queued)
    manual = m.trigger().name
    m.fail(manual, m.grant(manual))
    m.now_ms += 2_000
    token = m.grant(manual)
    m.done(resumption(m))
    if overlap is not Overlap.ALLOW:
        assert waits(m, retrying)
    m.succeed(manual, token)
    m.succeed(retrying, m.grant(retrying))
    assert m.state.runs[retrying].attempt_count == 2
    m.grant(queued)


def test_a_trigger_does_not_pass_a_running_attempt(m):
    m.create()
    m.grant(m.trigger().name)
    pause(m, hold=True)
    assert waits(m, m.trigger().name)


def test_a_plain_pause_holds_nothing_and_does_not_end_a_hold(m):
    m.create(overlap=Overlap.ALLOW)
    first, second = m.trigger().name, m.trigger().name
    pause(m)
    m.grant(first)
    pause(m, hold=True)
    pause(m)
    assert waits(m, second)


def test_the_newest_of_100_held_runs_covers_the_rest(m):
    m.create(UP, every_s=0)
    m.create(every_s=0, after=(After(UP),))
    pause(m, hold=True)
    upstream = [finish(m, UP) for _ in range(130)]
    held = m.runs()
    assert [run.upstream for run in held] == [*upstream[:99], upstream[-1]]
    assert held[-1].covers_count == 31


def test_the_end_of_a_pause_does_not_end_a_later_one(m):
    m.create(pause_after_failures=1)
    pause(m, until_ms=T0 + 1_000)
    planned = resumption(m, until_ms=T0 + 1_000)
    finish(m, fails=True)
    assert m.refused(planned) is Reason.STALE_PLAN
    queue = ScopeKind.QUEUE, "default"
    m.done(c.PauseGate(m.request(), *queue, True, "", T0 + 2_000))
    assert m.refused(c.PauseGate(m.request(), *queue, False, "", T0 + 1_000)) is Reason.STALE_PLAN


def test_a_deleted_job_leaves_no_pause_or_deadline(m):
    m.create(finish_within_ms=1_000)
    m.trigger()
    pause(m, hold=True, until_ms=T0 + 1_000)
    m.done(c.DeleteJob(m.request(), NAME, 0, True))
    assert (m.state.pauses, m.state.deadlines) == ({}, {})


def test_the_brake_counts_failures_in_a_row_and_survives_an_edit(m):
    m.create(pause_after_failures=2)
    for fails in True, False, True:
        finish(m, fails=fails)
    assert not m.state.jobs[NAME].paused
    last = finish(m, fails=True)
    finish(m, fails=True)
    edit(m, pause_after_failures=5)
    assert holds.is_holding(m.state, NAME)
    (event,) = events(m, EventKind.AUTO_PAUSED)
    note = "paused automatically after 2 failed runs in a row"
    assert (event.run, event.error_message, m.state.jobs[NAME].pause_note) == (last, note, note)


def test_start_paused_acts_only_at_creation(m):
    assert m.create(start_paused=True).paused
    assert holds.is_holding(m.state, NAME)
    m.done(resumption(m))
    edit(m, priority=1)
    assert not m.state.jobs[NAME].paused


@pytest.mark.parametrize(("starts", "words"), [(False, "has not started"), (True, "still running")])
def test_finish_within_counts_from_the_nominal_time_and_raises_one_event(m, starts, words):
    m.create(every_s=100, finish_within_ms=30_000)
    m.due(120)
    (run,) = m.runs()
    token = m.grant(run.name) if starts else None
    assert m.refused(c.RaiseOverdue(run.name)) is Reason.NOT_DUE
    assert overdue_after(m, 9) == []
    (event,) = overdue_after(m, 1)
    assert event.run == run.name
    assert words in event.error_message
    m.succeed(run.name, token or m.grant(run.name))
    assert overdue_after(m, 60) == [event]


def test_a_run_that_ends_in_time_is_not_overdue_and_a_late_one_is_without_the_leader(m):
    m.create(finish_within_ms=1_000)
    finish(m)
    finish(m, fails=True)
    assert overdue_after(m, 5) == []
    late = m.trigger().name
    token = m.grant(late)
    m.now_ms += 2_000
    m.succeed(late, token)
    assert [event.run for event in events(m, EventKind.OVERDUE)] == [late]


@pytest.mark.parametrize("how", ["overlap", "misfire", "deadline", "lapse"])
def test_a_skipped_occurrence_is_overdue(m, how):
    policy = {"overlap": {"overlap": Overlap.SKIP}, "misfire": {"misfire": Misfire.SKIP}}
    m.create(every_s=1_000, **policy.get(how, {"start_deadline_ms": 5_000}))
    if how == "overlap":
        m.grant(m.trigger().name)
    edit(m, finish_within_ms=200_000)
    m.due(1_000 if how == "lapse" else 1_100)
    if how == "lapse":
        m.now_ms += 100_000
        m.done(c.Lapse(m.runs()[0].name))
        assert m.runs()[0].state is RunState.CANCELLED
    assert overdue_after(m, 99) == []
    (event,) = overdue_after(m, 1)
    assert "but was skipped" in event.error_message


def test_removing_finish_within_ends_its_deadlines(m):
    m.create(finish_within_ms=1_000)
    m.trigger()
    edit(m, finish_within_ms=0)
    assert overdue_after(m, 5) == []
    assert m.state.deadlines == {}


def test_the_timer_heap_stays_small_on_a_follower(m):
    m.create(finish_within_ms=3_600_000)
    for _ in range(300):
        finish(m)
    assert len(m.state.end_times._heap) < 100


@pytest.mark.parametrize(
    "spec",
    [
        JobSpec("h", finish_within_ms=1),
        JobSpec("h", pause_after_failures=1),
        JobSpec("h", start_paused=True),
    ],
)
def test_older_members_never_see_the_new_fields(spec):
    command = c.CreateJob(c.RequestKey("", b""), NAME, spec, (), c.Plan(0, None, None))
    assert c.schema_needed(command) == 6
