"""The causes of pauses, and finished jobs' deadlines, across the switch to schema 8."""

import pytest

from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.model import PauseCause, ScopeKind
from tocsin_node.leader import paused_restore
from tocsin_node.planning import pause_causes, planner


def at_schema(schema):
    m = Machine()
    m.done(c.UseSchema(schema))
    return m


def reopened(m):
    return snapshot.restore(snapshot.snapshot(m.state))


@pytest.mark.parametrize(("schema", "cause"), [(7, "FAILURES"), (8, "PERSON")])
def test_a_hold_replaces_an_older_pause_only_below_schema_8(schema, cause):
    m = at_schema(7)
    job = m.create(pause_after_failures=1)
    seen = job.uid, job.version, job.mark_time_ms
    m.done(c.PauseJob(m.request(), NAME, *seen, "ann", *planner.settle(job, m.now_ms)))
    m.done(c.UseSchema(schema))
    run = m.trigger().name
    m.fail(run, m.grant(run), retryable=False)
    state = reopened(m)
    assert pause_causes.of_job(state, state.jobs[NAME]) == cause


@pytest.mark.parametrize("schema", [7, 8])
def test_a_restore_records_the_pause_that_it_replaces(schema, monkeypatch):
    if schema == 8:
        monkeypatch.setattr(paused_restore, "PAUSE_NOTE", "reworded")
    m = at_schema(schema)
    until_ms = m.now_ms + 60_123
    m.done(c.PauseGate(m.request(), ScopeKind.QUEUE, "q", True, "ann: disk", until_ms))
    (command,) = paused_restore.pause_commands(m.state, ["q"])
    for _ in range(2):  # A new leader may propose it again.
        m.done(command)
    gate = pause_causes.with_cause(reopened(m).gates[ScopeKind.QUEUE, "q"])
    assert (gate.cause, gate.until_ms) == (PauseCause.RESTORE, 0)
    assert (gate.earlier_until_ms, gate.earlier_note) == (until_ms, "ann: disk")
    gate = m.done(c.PauseGate(m.request(), ScopeKind.QUEUE, "q", False, ""))
    assert (gate.cause, gate.earlier_until_ms, gate.earlier_note) == (None, 0, "")


@pytest.mark.parametrize("schema", [7, 8])
def test_a_job_that_finished_before_the_upgrade_raises_no_alert_after_it(schema):
    m = at_schema(7)
    job = m.create(max_runs=1, must_succeed_within_ms=60_000)
    m.due()
    (run,) = m.runs()
    m.succeed(run.name, m.grant(run.name))
    m.done(c.UseSchema(schema))
    m.now_ms += 60_000
    m.done(c.RaiseAlert(NAME, job.uid))
    alerts = reopened(m).alerts
    assert (alerts.has(NAME), alerts.late_jobs(m.now_ms, 1)) == (schema == 7, [])
