"""Parent runs after an edit to or from `per_key`, and the states that schema 9 left behind."""

import pytest

from tests.core.test_holds import edit, pause, resumption, waits
from tests.core.test_replica_order import Pair
from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c
from tocsin_node.core.cluster_records import Restored
from tocsin_node.core.model import AttemptOutcome, FanOut, Overlap
from tocsin_node.core.rules.fan_out import parents
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.runs import retire_run
from tocsin_node.leader.dispatch import explain
from tocsin_node.planning.causes import Causes
from tocsin_node.planning.handled import Handled


def trigger(m, key="k"):
    return m.done(c.TriggerJob(m.request(), NAME, None, key=key)).name


def held_parent(schema, key="k", overlap=Overlap.QUEUE_ONE):
    """A held job that now has `per_key`, and its parent run, whose two parts wait."""
    m = Machine()
    m.done(c.UseSchema(schema))
    m.create(every_s=0, fan_out=FanOut(2), overlap=overlap)
    m.done(c.AdvanceParent(parent := trigger(m, key)))
    pause(m, hold=True)
    edit(m, fan_out=None, overlap=Overlap.PER_KEY)
    return m, parent, (f"{parent}@0", f"{parent}@1")


def execute(m, key="k"):
    run = trigger(m, key)
    m.succeed(run, m.grant(run))


def states(m, *names):
    return [m.state.runs[name].state for name in names]


@pytest.mark.parametrize("schema", [9, 10])
@pytest.mark.parametrize("triggers", [1, 2])
def test_a_superseded_parent_starts_no_attempt_and_ends_once(schema, triggers):
    m, parent, parts = held_parent(schema)
    for _ in range(triggers):
        execute(m)
    first_end = m.state.runs[parent].end_index
    assert bool(first_end) == (schema == 9 and triggers == 2)
    m.done(c.UseSchema(10))
    m.done(resumption(m))
    m.refused(c.Grant(parts[0], "w", "w"))
    m.done(c.AdvanceParent(parent))
    assert states(m, parent, *parts) == ["CANCELLED"] * 3
    assert m.state.runs[parent].end_index == (first_end or m.state.index)
    assert m.state.runs[parent].reason == "superseded by a newer run of its key"


def test_a_running_part_finishes_its_attempt_before_the_next_run_of_its_key():
    m, parent, parts = held_parent(10)
    m.done(resumption(m))
    token, newer = m.grant(parts[0]), trigger(m)
    m.done(c.AdvanceParent(parent))
    assert states(m, parent, *parts) == ["LEASED", "LEASED", "CANCELLED"]
    assert waits(m, newer)
    m.fail(parts[0], token)
    assert states(m, parent, *parts) == ["CANCELLED"] * 3
    m.grant(newer)


@pytest.mark.parametrize("overlap", [Overlap.QUEUE_ONE, Overlap.ALLOW])
def test_a_run_without_a_key_passes_a_held_parent_whose_parts_then_wait(overlap):
    m, parent, parts = held_parent(10, "", overlap)
    token = m.grant(run := trigger(m, ""))
    m.done(resumption(m))
    assert states(m, parent) == ["LEASED"]
    assert waits(m, parts[0])
    m.succeed(run, token)
    m.grant(parts[0])
    assert waits(m, trigger(m, ""))


@pytest.mark.parametrize("schema", [9, 10])
@pytest.mark.parametrize("limits", [{"runs_per_job": 3}, {"finished_runs": 5}])
def test_a_parent_that_ended_twice_can_be_evicted(schema, limits):
    m, parent, parts = held_parent(9)
    execute(m)
    execute(m)
    for _ in range(20):
        m.limits(**limits)
    m.done(c.CancelRuns(m.request(), parts, ""))
    assert m.state.runs[parent].end_index == m.state.index
    m.done(c.UseSchema(schema))
    for _ in range(10):
        execute(m)
    assert parent not in m.state.runs
    assert len(m.state.finished) == len(m.state.runs)
    assert snapshot(restore(snapshot(m.state))) == snapshot(m.state)


@pytest.mark.parametrize("schema", [9, 10])
def test_a_snapshot_does_not_decide_whose_turn_it_is(schema):
    m = Pair()
    m.done(c.UseSchema(schema))
    m.create(every_s=0, overlap=Overlap.PER_KEY)
    m.fail(first := trigger(m, ""), m.grant(first))
    pause(m, hold=True)
    edit(m, fan_out=FanOut(2), overlap=Overlap.ALLOW)
    m.done(c.AdvanceParent(trigger(m, "")))
    m.done(resumption(m))
    m.now_ms += 60_000
    if schema == 9:
        m.fail(first, m.grant(first))
        m.done(c.UseSchema(10))
    else:
        assert waits(m, first)
    m.fork()
    m.one(c.AdvanceParent(third := trigger(m, "")))
    assert states(m, third) == ["PENDING" if schema == 9 else "LEASED"]


def test_a_run_with_an_older_policy_is_not_said_to_wait_for_its_key(m):
    m.done(c.UseSchema(10))
    m.create(every_s=0)
    old = trigger(m, "one")
    edit(m, overlap=Overlap.PER_KEY)
    m.grant(trigger(m, "another"))
    text = explain.from_state(Causes(m.state), m.state.runs[old], m.now_ms, bool)
    assert "take turns" not in text
    assert f"tocsin job reconcile {NAME}" in text


def test_a_retry_and_the_parent_that_it_passed_do_not_wait_for_each_other():
    m, _, parts = held_parent(10, "")
    m.fail(run := trigger(m, ""), m.grant(run))
    edit(m, max_concurrent_runs=1)
    m.done(resumption(m))
    m.now_ms += 60_000
    assert waits(m, parts[0])
    m.succeed(run, m.grant(run))
    m.grant(parts[0])


@pytest.mark.parametrize("overlap", [Overlap.QUEUE_ONE, Overlap.ALLOW])
def test_a_parent_that_is_held_back_does_not_use_up_the_concurrency_limit(overlap):
    m, _, parts = held_parent(9, "", overlap)
    edit(m, overlap=Overlap.ALLOW, max_concurrent_runs=1)
    first, second = trigger(m, ""), trigger(m, "")
    assert waits(m, first)
    m.done(c.UseSchema(10))
    token = m.grant(first)
    assert waits(m, second)
    m.done(resumption(m))
    assert waits(m, parts[0])
    m.succeed(first, token)
    m.grant(parts[0])
    assert waits(m, second)


def test_parts_can_outlast_the_record_of_their_parent():
    m, parent, parts = held_parent(9)
    execute(m)
    execute(m)
    retire_run(m.state, parent)  # as in an entry that has no evictions left for the parts
    m.state.restored = Restored(m.state.index, m.now_ms, 0, ())
    list(Handled(m.state, m.now_ms + 1_000).steps(NAME))
    grant, cancel = m.apply(c.Grant(parts[0], "w", "w"), c.CancelRuns(m.request(), parts, ""))
    assert (grant.reason, cancel.value) == ("BLOCKED", (None, None))
    assert m.state.runs.keys().isdisjoint(parts)


def retried_beside_running_parts():
    m, parent, parts = held_parent(9)
    execute(m)
    m.done(resumption(m))
    tokens = {part: m.grant(part) for part in parts}
    edit(m, overlap=Overlap.ALLOW)
    Pair.requeue(m, [parent])
    return m, parent, tokens


def test_a_parent_that_has_lost_count_of_its_parts_ends_after_the_upgrade():
    m, parent, tokens = retried_beside_running_parts()
    for held in tokens.items():
        m.succeed(*held)
    m.done(c.AdvanceParent(parent))
    m.done(c.UseSchema(10))
    assert parents.step_size(m.state, m.state.runs[parent])
    m.done(c.AdvanceParent(parent))
    assert states(m, parent) == ["SUCCEEDED"]


@pytest.mark.parametrize("schema", [9, 10])
def test_a_running_part_can_report_after_its_parent_has_started_again(schema):
    m, parent, tokens = retried_beside_running_parts()
    m.done(c.UseSchema(schema))
    m.done(c.AdvanceParent(parent))
    for part, token in tokens.items():
        m.one(c.Complete(part, token, AttemptOutcome.SUCCEEDED))
        if schema == 9:  # The part was reset, so it runs again.
            m.succeed(part, m.grant(part))
    assert states(m, parent) == ["SUCCEEDED"]
