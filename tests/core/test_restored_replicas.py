"""Rare states in which an entry raised, or a replica that loaded a snapshot went its own way."""

import pytest
from msgspec.structs import astuple, replace

from tests.support import following, transfers
from tests.support.bounds import lowered
from tests.support.shard_machines import new_machine
from tocsin_node.core import command as c
from tocsin_node.core import transfer
from tocsin_node.core.model import DAY_MS, AttemptOutcome, FanOut, Overlap, RunState
from tocsin_node.core.result import Reason
from tocsin_node.core.sharding import Phase
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.planning import planner
from tocsin_node.planning.undone import failure_since_success


def test_a_purge_beyond_the_bound_on_eviction_marks_survives_a_snapshot():
    with lowered({"store.retention.NAMESPACES_MAX": 2}):
        m = new_machine()
        m.create("c/job")
        m.state.retention.evicted.update(a=1, b=2)
        transfers.set_phase(m.state, ["c"], 1, Phase.RELEASED)
        transfers.entry(m.state, transfer.purge_step, "c", ["c/job"])
        assert restore(snapshot(m.state)).retention.evicted == {"a": 1, "b": 2, "c": 0}


def test_a_move_carries_an_aged_run_next_to_a_recent_one():
    m = new_machine()
    m.create(keep_runs=5)
    old, recent = m.trigger().name, m.trigger().name
    m.done(c.CancelRuns(m.request(), (old,), ""))
    m.now_ms += 31 * DAY_MS
    m.done(c.CancelRuns(m.request(), (recent,), ""))
    assert list(transfers.move(m.state).finished.pieces()) == [[old, recent]]


@pytest.mark.parametrize("is_extra", [False, True])
def test_a_failed_run_still_holds_its_key_after_a_move_in_small_steps(is_extra):
    m = new_machine()
    m.create(every_s=0, overlap=Overlap.IN_ORDER, concurrency_key="k", hold_key=True)
    holder, waiting = m.trigger().name, m.trigger().name
    m.fail(holder, m.grant(holder), retryable=False)
    if is_extra:
        m.limits(runs_per_job=1)
        m.done(c.CancelRuns(m.request(), (m.trigger().name,), ""))
    assert bool(m.state.runs[holder].stage.extra) == is_extra

    with lowered({"transfer.exporting.UNIT_ROWS": 1, "transfer.installing.STEP_ROWS": 1}):
        m.state = transfers.move(m.state)

    assert m.state.runs[holder].stage.holds_key
    assert m.refused(c.Grant(waiting, "w", "w")) is Reason.BLOCKED


def test_replicas_agree_on_the_newest_failure_if_one_of_two_in_an_entry_holds_its_key():
    m = new_machine()
    job = m.create(every_s=0, overlap=Overlap.ALLOW)
    earlier = m.trigger().name
    tokens = {earlier: m.grant(earlier)}
    spec = replace(job.spec, overlap=Overlap.IN_ORDER, concurrency_key="k", hold_key=True)
    seen = job.name, job.uid, job.version, job.mark_time_ms
    m.done(c.UpdateJob(m.request(), *seen, spec, *planner.settle(job, m.now_ms)))
    m.done(following.next_step(m.state, job.name))
    holder = m.trigger().name
    tokens[holder] = m.grant(holder)

    m.apply(*(c.Complete(*each, AttemptOutcome.FAILED, retryable=False) for each in tokens.items()))
    m.limits(runs_per_job=1)
    m.done(c.CancelRuns(m.request(), (m.trigger().name,), ""))  # They leave the job's history.

    restored = restore(snapshot(m.state))
    assert [m.state.runs[name].stage.holds_key for name in tokens] == [False, True]
    assert (
        failure_since_success(m.state, job.name).name
        == failure_since_success(restored, job.name).name
    )
    assert list(m.state.extras.kept(job.name)) == list(restored.extras.kept(job.name))


@pytest.mark.parametrize("kind", [c.Fire, c.SettleJob])
def test_an_occurrence_that_ends_a_successful_parent_clears_the_alert(kind):
    """The retried parent has all its successes, but has yet to look at its last part."""
    m = new_machine()
    job = m.create(fan_out=FanOut(2), overlap=Overlap.CANCEL_RUNNING, must_succeed_within_ms=5_000)
    parent = m.trigger().name
    first, second = f"{parent}@0", f"{parent}@1"
    m.done(c.AdvanceParent(parent))
    m.fail(first, m.grant(first), retryable=False)
    m.succeed(second, m.grant(second))
    m.done(c.RetryRuns(m.request(), (parent,)))
    with lowered({"rules.fan_out.parents.STEP": 1}):
        m.done(c.AdvanceParent(parent))
    m.succeed(first, m.grant(first))
    m.now_ms += 10_000
    m.done(c.RaiseAlert(job.name, job.uid))

    m.done(kind(*astuple(m.fire())))

    assert m.state.runs[parent].state is RunState.SUCCEEDED
    assert [list(each.alerts.raised) for each in (m.state, restore(snapshot(m.state)))] == [[], []]
