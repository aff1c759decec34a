"""The rules of `needs` that concern the order of log entries, and the limits."""

import pytest
from msgspec.structs import replace

from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.access import Actor
from tocsin_node.core.model import Need, Overlap, RunState
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.result import Reason
from tocsin_node.planning import planner
from tocsin_node.planning.needs import Judge

UP = "default/up"


@pytest.fixture
def m():
    machine = Machine()
    machine.done(c.UseSchema(6))
    machine.create(UP, overlap=Overlap.ALLOW)
    machine.create(needs=(Need(UP),), needs_timeout_ms=60_000, overlap=Overlap.QUEUE_ALL)
    yield machine
    data = snapshot.snapshot(machine.state)
    restored = snapshot.restore(data)
    assert snapshot.snapshot(restored) == data
    assert restored.needed_by == machine.state.needed_by


def fire_both(m):
    m.due()
    m.done(m.fire(UP))
    return m.runs(UP)[-1].name, m.runs()[-1].name


def succeed(m, run):
    m.succeed(run, m.grant(run))


def release(m, run):
    """The command that a leader would propose, if the needs are met."""
    answers = Judge(m.state).of_run(m.state.runs[run])
    if not any(answer.gaps for answer in answers):
        return c.ReleaseRuns((run,), m.state.index, tuple(answer.times for answer in answers))
    return None


def run_again(m, time_ms, **options):
    uid = m.state.jobs[UP].uid
    change = m.done(c.BeginBackfill(m.request(), UP, uid, time_ms, time_ms, 1, 1, "x", **options))
    m.done(c.BackfillRuns(change.id, uid, (time_ms,)))
    return m.runs(UP)[-1].name


def test_a_window_is_incomplete_until_the_upstream_has_decided_its_last_time(m):
    succeed(m, fire_both(m)[0])
    m.due()
    assert release(m, m.runs()[-1].name) is None, "the earlier success must not count"


def test_a_run_is_not_granted_before_its_release_and_the_release_is_final(m):
    up, run = fire_both(m)
    succeed(m, up)
    assert m.refused(c.Grant(run, "w", "w")) is Reason.BLOCKED
    assert m.done(release(m, run)) == (run,)
    run_again(m, T0 + 10_000)
    m.state = snapshot.restore(snapshot.snapshot(m.state))
    succeed(m, run)


@pytest.mark.parametrize("change", ["again", "delete", "edit"])
def test_a_release_is_refused_after_a_change_that_the_leader_had_not_seen(m, change):
    up, run = fire_both(m)
    succeed(m, up)
    command, job = release(m, run), m.state.jobs[NAME]
    if change == "again":
        run_again(m, T0 + 10_000)
    elif change == "delete":
        m.done(c.DeleteJob(m.request(), UP, 0, True))
    else:
        spec = replace(job.spec, needs=(Need(UP, offset_ms=10_000),))
        seen = job.uid, job.version, job.mark_time_ms
        m.done(c.UpdateJob(m.request(), NAME, *seen, spec, *planner.settle(job, m.now_ms)))
    m.one(command)
    assert m.state.runs[run].awaits_needs
    assert release(m, run) is None


def test_a_released_run_that_comes_to_cover_a_later_time_waits_for_that_time(m):
    for _ in range(100):
        up, run = fire_both(m)
        succeed(m, up)
        m.done(release(m, run))
    up, covering = fire_both(m)
    assert covering == run
    assert m.refused(c.Grant(run, "w", "w")) is Reason.BLOCKED
    succeed(m, up)
    m.done(release(m, run))
    succeed(m, run)


def test_ignoring_needs_releases_a_waiting_run_and_is_in_the_access_log(m):
    _, run = fire_both(m)
    assert m.done(c.RetryRuns(m.request(), (run,))) == (Reason.RUN_NOT_ENDED,)
    key = replace(m.request(), actor=Actor("ops", "t", "RetryRuns", is_root_token=True))
    assert m.done(c.RetryRuns(key, (run,), ignore_needs=True)) == (None,)
    (event,) = m.state.access.other_events()
    assert (event.action, event.target) == ("RetryRuns/ignore-needs", run)
    succeed(m, run)


def test_full_pending_runs_refuse_no_repair_of_a_time_that_is_awaited(m):
    up, _ = fire_both(m)
    m.fail(up, m.grant(up), retryable=False)
    m.create("default/other", every_s=0)
    other = m.trigger("default/other").name
    m.fail(other, m.grant(other), retryable=False)
    m.limits(pending_runs=1)
    assert m.done(c.RetryRuns(m.request(), (other, up))) == (Reason.QUOTA_EXCEEDED, None)
    assert m.state.runs[run_again(m, T0 + 10_000)].state is RunState.PENDING


def test_a_rerun_waits_for_its_own_run_even_if_that_was_cancelled_and_evicted(m):
    up, _ = fire_both(m)
    succeed(m, up)
    time_ms, jobs = T0 + 10_000, m.state.jobs
    parts = tuple(RerunJob.of(name, jobs[name].uid, [time_ms]) for name in (UP, NAME))
    again = run_again(m, time_ms, rerun=parts)
    m.done(c.RerunTimes(*m.state.reruns, NAME, 0, 1))
    run = m.runs()[-1].name
    m.done(c.CancelRuns(m.request(), (again,), ""))
    m.limits(runs_per_job=1)
    succeed(m, m.trigger(UP).name)
    assert again not in m.state.runs
    m.state = snapshot.restore(snapshot.snapshot(m.state))
    assert release(m, run) is None
    assert release(m, m.runs()[0].name) is not None, "the ledger still shows the first success"
