"""A trigger's key: which run it replaces, finds and cancels."""

import pytest
from msgspec.structs import replace

from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, After, ByteLimits, Condition, FanOut, Overlap, RunState
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.by_request import keyed
from tocsin_node.core.rules.pipelines import backfill, needs, reruns
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.planning import planner


@pytest.fixture
def m():
    m = Machine()
    m.done(c.UseSchema(c.SCHEMA))
    m.create(every_s=0, overlap=Overlap.ALLOW)
    yield m
    live, loaded = m.state, restore(snapshot(m.state))
    assert loaded.usage.payload_bytes == live.usage.payload_bytes
    assert loaded.keyed.names(NAME, "k") == live.keyed.names(NAME, "k")
    assert loaded.keyed.unfinished.keys() == live.keyed.unfinished.keys()


def timer(m, payload=None, **options):
    return c.TriggerJob(m.request(), NAME, payload, **{"key": "k", **options})


def cancel(m):
    return c.CancelKey(m.request(), NAME, "k", "")


def edit(m, **changes):
    job = m.state.jobs[NAME]
    seen, spec = (job.uid, job.version, job.mark_time_ms), replace(job.spec, **changes)
    m.done(c.UpdateJob(m.request(), NAME, *seen, spec, *planner.settle(job, m.now_ms, ())))


def test_a_replacement_changes_time_input_and_definition_and_starts_no_dependant(m):
    m.create("default/next", every_s=0, after=(After(NAME, Condition.ANY),))
    edit(m, finish_within_ms=1_000)
    first = m.done(timer(m, b"old", delay_ms=9_000, params=b'{"a":1}'))
    edit(m, queue="other", finish_within_ms=0)
    run = m.done(timer(m, delay_ms=5_000))
    assert list(m.state.runs) == [first.name]
    assert (run.due_time_ms, run.payload, run.origin.params) == (T0 + 5_000, None, b"")
    assert (run.template.queue, m.state.deadlines) == ("other", {})
    assert m.refused(c.Grant(run.name, "w", "w")) is Reason.NOT_DUE
    assert m.done(timer(m, b"new", keep_existing=True)) == run


@pytest.mark.parametrize("keep_existing", [False, True])
def test_a_late_timer_and_the_next_timer_of_its_key_both_run(m, keep_existing):
    late = m.done(timer(m, b"january", delay_ms=1_000))
    m.now_ms += 1_000
    new = m.done(timer(m, b"february", at_time_ms=T0 + DAY_MS, keep_existing=keep_existing))
    assert [run.payload for run in m.runs()] == [b"january", b"february"]
    assert keyed.newest(m.state, NAME, "k") == new
    m.succeed(late.name, m.grant(late.name))
    assert m.done(timer(m, b"moved", delay_ms=5_000)).name == new.name


def test_cancelling_a_key_cancels_its_late_timer_too(m):
    late = m.done(timer(m, delay_ms=1_000))
    m.now_ms += 1_000
    new = m.done(timer(m, delay_ms=1_000))
    assert m.done(cancel(m)).names == (new.name, late.name)


@pytest.mark.parametrize(
    ("overlap", "first_delay_ms", "second_delay_ms"),
    [
        (Overlap.ALLOW, 1_001, 1_000),
        (Overlap.PER_KEY, 1_000, 1_000),
        (Overlap.ALLOW, 0, 1_000),
        (Overlap.ALLOW, 1_000, 0),
    ],
    ids=["not due", "per_key", "the first is for now", "the second is for now"],
)
def test_any_other_waiting_run_is_replaced(m, overlap, first_delay_ms, second_delay_ms):
    edit(m, overlap=overlap)
    first = m.done(timer(m, b"old", delay_ms=first_delay_ms))
    m.now_ms += 1_000
    m.done(timer(m, b"new", delay_ms=second_delay_ms))
    assert [(run.name, run.payload) for run in m.runs()] == [(first.name, b"new")]


def test_a_replacement_works_at_the_pending_limit_and_a_refusal_keeps_the_timer(m):
    m.limits(pending_runs=1)
    m.done(c.SetByteLimits(ByteLimits(payloads=10)))
    m.done(timer(m, b"a" * 10))
    assert m.refused(timer(m, key="other")) is Reason.QUOTA_EXCEEDED
    run = m.done(timer(m, b"b" * 10))
    assert m.refused(timer(m, b"c" * 99)) is Reason.QUOTA_EXCEEDED
    assert (m.runs(), run.payload) == ([run], b"b" * 10)


@pytest.mark.parametrize(
    "history",
    [
        lambda m, run: m.grant(run),
        lambda m, run: m.fail(run, m.grant(run)),
        lambda m, run: m.succeed(run, m.grant(run)),
        lambda m, run: m.done(c.Release(run, m.grant(run), "")),
        lambda m, run: [m.done(c.Release(run, m.grant(run), "", each)) for each in (False, True)],
        lambda m, run: m.done(cancel(m)),
        lambda m, run: m.apply(cancel(m), c.RetryRuns(m.request(), (run,))),
    ],
)
def test_a_run_that_was_granted_or_ended_is_never_replaced(m, history):
    history(m, m.done(timer(m, b"old")).name)
    new = m.done(timer(m, b"new", keep_existing=True))
    found = [(run.payload, run.origin.is_superseded) for run in m.runs()]
    assert found == [(b"old", True), (b"new", False)]
    assert keyed.newest(m.state, NAME, "k") == new


def test_a_run_whose_grants_were_all_withdrawn_stays_replaceable(m):
    name = m.done(timer(m, b"old")).name
    for _ in range(2):
        m.done(c.Release(name, m.grant(name), "", withdrawn=True))
    m.done(timer(m, b"new"))
    assert [(run.name, run.payload) for run in m.runs()] == [(name, b"new")]
    m.grant(name)
    assert m.done(timer(m, b"newer")).name != name


def test_a_run_that_was_moved_to_another_queue_stays_replaceable(m):
    name = m.done(timer(m, delay_ms=5_000)).name
    edit(m, queue="other")
    m.done(c.MoveRuns(m.request(), (name,)))
    assert m.state.runs[name].template.queue == "other"
    assert m.done(timer(m)).name == name


def test_a_repeat_does_not_undo_a_later_setting(m):
    earlier = [cancel(m), timer(m, b"1"), timer(m, b"2")]
    m.apply(*earlier)
    last = m.done(timer(m, b"3"))
    assert all(result.repeated for result in m.apply(*earlier))
    assert m.runs() == [last]


def test_cancelling_takes_bounded_steps_and_spares_a_later_timer(m, monkeypatch):
    monkeypatch.setattr(keyed, "CANCELLED_MAX", 2)
    for _ in range(4):
        m.grant(m.done(timer(m)).name)
    m.succeed(m.runs()[0].name, m.runs()[0].last_token)
    assert len(m.state.keyed.unfinished[NAME, "k"]) == 2
    m.done(timer(m))
    command = cancel(m)
    assert m.done(command)[:2] == (2, False)
    m.done(timer(m))
    assert m.done(command)[:2] == m.done(command)[:2] == (4, True)
    assert [run.cancel_requested for run in m.runs()] == [False, True, True, True, True, False]


def test_a_run_stays_superseded_after_its_successor_is_evicted(m):
    m.limits(runs_per_job=2)
    old = m.done(timer(m)).name
    m.fail(old, m.grant(old), retryable=False)
    for key in "k", "other":
        name = m.done(timer(m, key=key)).name
        m.succeed(name, m.grant(name))
    assert keyed.newest(m.state, NAME, "k") is None
    assert m.done(c.SweepRuns(m.request(), True, (old,), "", True)).changed_count == 0
    assert m.done(c.RetryRuns(m.request(), (old,))) == (None,)
    assert m.done(cancel(m)).names == (old,)


def test_a_key_is_erased_with_the_input(m):
    name = m.done(timer(m, key="ann@example.com")).name
    m.succeed(name, m.grant(name))
    m.now_ms += 31 * DAY_MS
    m.apply()
    assert m.state.runs[name].state is RunState.SUCCEEDED
    assert b"ann@" not in snapshot(m.state)
    assert keyed.newest(m.state, NAME, "ann@example.com") is None


def test_only_the_parent_has_the_key_and_it_is_not_replaced_once_started(m):
    edit(m, fan_out=FanOut(2))
    parent = m.done(timer(m)).name
    m.done(c.AdvanceParent(parent))
    assert [run.origin.key for run in m.state.runs.values()] == ["k", "", ""]
    assert m.done(timer(m)).name != parent
    assert m.done(cancel(m)).total == 2


def test_rules_about_scheduled_runs_read_no_pending_timer(m, monkeypatch):
    m.create(job := "default/both")
    m.due(name=job)
    (scheduled,) = m.runs(job)
    name = m.done(replace(timer(m, delay_ms=DAY_MS), name=job)).name
    with monkeypatch.context() as patch:
        patch.delitem(m.state.runs, name)  # Reading it now raises.
        assert list(m.state.ordinary_runs(job)) == [scheduled]
        assert not backfill.unfinished(m.state, job)
        assert not [*needs.waiting_runs(m.state, job), *reruns.unfinished(m.state, 1, job)]


def restore_cluster(m, after_ms=60_000):
    m.now_ms += after_ms
    m.done(c.BeginIncarnation(incarnation="b" * 32, before=m.state.incarnation, restored=True))
    m.now_ms += 1


@pytest.mark.parametrize(("delay_ms", "new_delay_ms"), [(1_000, 0), (DAY_MS, 1_000)])
def test_a_trigger_after_a_restore_ends_the_restored_timer_and_gets_its_own_run(
    m, delay_ms, new_delay_ms
):
    m.create("default/next", every_s=0, after=(After(NAME, Condition.ANY),))
    m.limits(pending_runs=1)
    old = m.done(timer(m, b"old", delay_ms=delay_ms))
    restore_cluster(m)
    new = m.done(timer(m, b"new", delay_ms=new_delay_ms))
    assert new.name != old.name
    found = [(run.payload, run.state, run.origin.is_superseded) for run in m.runs()]
    assert found == [(b"old", RunState.CANCELLED, True), (b"new", RunState.PENDING, False)]
    assert m.runs("default/next") == []
    assert m.done(timer(m, b"newer")).name == new.name


def test_a_timer_that_came_due_before_a_restore_outlasts_the_next_timer(m):
    m.done(timer(m, b"due", delay_ms=1_000))
    restore_cluster(m)
    m.done(timer(m, b"next", delay_ms=DAY_MS))
    assert [run.state for run in m.runs()] == [RunState.PENDING] * 2


def test_keep_existing_does_not_rely_on_a_timer_that_the_lost_cluster_may_have_run(m):
    m.done(timer(m, b"due", delay_ms=1_000))
    later = m.done(timer(m, b"later", key="later", delay_ms=DAY_MS))
    restore_cluster(m)
    m.done(timer(m, b"new", keep_existing=True))
    assert m.done(timer(m, b"new", key="later", keep_existing=True)) == later
    found = [run.payload for run in m.runs() if run.state is RunState.PENDING]
    assert found == [b"due", b"later", b"new"]


def test_cancelling_a_key_keeps_a_retry_by_filter_from_its_run(m):
    failed = m.done(timer(m)).name
    m.fail(failed, m.grant(failed), retryable=False)
    waiting = m.done(timer(m, key="waiting", delay_ms=DAY_MS)).name
    other = m.done(timer(m, key="other", delay_ms=DAY_MS)).name
    m.apply(cancel(m), replace(cancel(m), key="waiting"), c.CancelRuns(m.request(), (other,), ""))
    sweep = c.SweepRuns(m.request(), True, (failed, waiting, other), "", last=True)
    assert m.done(sweep).changed_count == 1
    assert [run.name for run in m.runs() if run.state is RunState.PENDING] == [other]
    assert m.done(c.RetryRuns(m.request(), (failed,))) == (None,)
    assert (
        m.done(replace(sweep, request=m.request(), include_cancelled_keys=True)).changed_count == 1
    )
    assert {run.state for run in m.runs()} == {RunState.PENDING}
    assert m.done(timer(m)).name != failed


@pytest.mark.parametrize(("schema", "other"), [(12, RunState.CANCELLED), (13, RunState.PENDING)])
def test_a_skip_spares_a_timer_that_was_set_again_after_the_leader_chose_it(m, schema, other):
    m.state.schema = schema
    names = tuple(m.done(timer(m, key=key, delay_ms=1)).name for key in "kl")
    job = m.state.jobs[NAME]
    seen = job.uid, job.version, job.mark_time_ms
    m.done(c.PauseJob(m.request(), NAME, *seen, "", *planner.settle(job, m.now_ms, ()), hold=True))
    m.done(timer(m, delay_ms=1))
    m.now_ms += 1_000
    m.done(c.CancelRuns(m.request(), names, "", is_skip=True))
    assert [run.state for run in m.runs()] == [RunState.PENDING, other]


def test_used_keys_are_in_snapshots_and_become_unknown_when_they_are_erased(m):
    m.done(cancel(m))
    m.state = restore(snapshot(m.state))
    assert m.refused(timer(m, is_restored=True, if_unknown=True)) is Reason.KEY_USED
    m.now_ms += 31 * DAY_MS
    m.done(replace(cancel(m), key="other"))
    assert not m.state.used_keys[NAME].digests
    assert m.refused(timer(m, is_restored=True)) is Reason.KEY_UNKNOWN
    assert m.done(timer(m, is_restored=True, if_unknown=True)).origin.is_restored


def test_keep_unfinished_returns_its_run_at_every_limit(m):
    m.limits(pending_runs=1)
    m.done(c.SetByteLimits(ByteLimits(payloads=10)))
    run = m.done(timer(m, b"a" * 10, keep_unfinished=True))
    assert m.done(timer(m, b"b" * 10, keep_unfinished=True)) == run
    assert m.refused(timer(m, key="other", keep_unfinished=True)) is Reason.QUOTA_EXCEEDED
