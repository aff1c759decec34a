"""What outlives the limits on history: last results, aged runs and failed triggered runs."""

import random

import pytest
from msgspec.structs import replace

from tests.support import transfers
from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c
from tocsin_node.core.model import (
    DAY_MS,
    AttemptOutcome,
    ByteLimits,
    Event,
    EventKind,
    FanOut,
    Notify,
    Overlap,
    RunState,
)
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.events import late_events
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.last_runs import last_finished


def machine(*jobs, schema=8, **limits):
    m = Machine()
    m.done(c.UseSchema(schema))
    m.limits(**limits)
    for job in jobs:
        m.create(job, every_s=0, overlap=Overlap.ALLOW)
    return m


def end(m, name, *, fails=True, output=""):
    token = m.grant(name)
    if fails:
        error = {"error_kind": "Boom", "error_message": output, "retryable": False}
        m.done(c.Complete(name, token, AttemptOutcome.FAILED, **error))
    else:
        m.done(c.Complete(name, token, AttemptOutcome.SUCCEEDED, result=output.encode()))
    return name


def ran(m, job=NAME, payload=None, id_="", **how):
    return end(m, m.done(c.TriggerJob(m.request(id_), job, payload)).name, **how)


def wait(m, days):
    m.now_ms += days * DAY_MS
    m.apply()


def edit(m, name=NAME, **changes):
    job = m.state.jobs[name]
    plan, spec = c.Plan(m.now_ms, None, None), replace(job.spec, **changes)
    return m.one(
        c.UpdateJob(m.request(), name, job.uid, job.version, job.mark_time_ms, spec, (), plan)
    )


def names(m, job=NAME):
    return [run.name for run in m.runs(job)]


def test_a_last_result_outlives_the_limit_on_finished_runs():
    jobs = [f"default/j{n}" for n in range(6)]
    m = machine(*jobs, finished_runs=2)
    runs = [ran(m, job, fails=n == 0) for n, job in enumerate(jobs)]
    runs[5] = [ran(m, jobs[5]) for _ in range(3)][-1]
    assert len(m.state.runs) == 2
    for state in m.state, restore(snapshot(m.state)):
        last = [last_finished(state, job) for job in jobs]
        assert [each and each.name for each in last] == runs
        assert [each.state for each in last] == ["FAILED", *["SUCCEEDED"] * 4, "FAILED"]
        assert set(state.failed) == {jobs[0], jobs[5]}


def test_an_older_failure_does_not_replace_an_evicted_success():
    m = machine(NAME, "default/other", finished_runs=2)
    ran(m)
    newest = ran(m, fails=False)
    for _ in range(3):
        ran(m, "default/other")
        assert last_finished(m.state, NAME).name == newest


@pytest.mark.parametrize(("keep_runs", "kept"), [(0, 1), (3, 3)])
def test_the_newest_run_and_keep_runs_outlive_the_age_limit(keep_runs, kept):
    m, runs = machine(), []
    m.create(every_s=0, keep_runs=keep_runs)
    for _ in range(5):
        runs.append(ran(m, fails=False))
        assert names(m) == runs[-kept:]
        wait(m, 90)
        assert names(m) == runs[-kept:]


def test_the_age_limit_still_erases_arguments_and_outputs():
    m = machine()
    m.create(every_s=0, keep_runs=5)
    ran(m, payload=b"secret", fails=False, output="secret")
    own, plain = ran(m, payload=b"secret", output="secret"), ran(m, output="secret")
    wait(m, 31)
    assert len(m.runs()) == 3
    assert b"secret" not in snapshot(m.state)
    assert m.done(c.RetryRuns(m.request(), (own, plain))) == (Reason.RUN_ERASED, None)
    assert m.state.dropped_runs[NAME].count == 1
    end(m, plain, output="secret")
    wait(m, 31)
    assert b"secret" not in snapshot(m.state)


def test_failed_triggered_runs_outlive_the_limit_per_job():
    m = machine(NAME, runs_per_job=3)
    runs = [ran(m, payload=b"%d" % n) for n in range(10)]
    assert m.done(c.RetryRuns(m.request(), tuple(runs))) == (None,) * 10
    assert [run.payload for run in m.runs()] == [b"%d" % n for n in range(10)]
    for name in runs:
        end(m, name, fails=False)
    assert names(m) == runs[-3:]
    assert (m.state.dropped_runs, m.state.usage.payload_bytes) == ({}, 3)


def test_keep_runs_applies_to_failed_triggered_runs_and_drops_are_counted():
    m = machine(NAME, runs_per_job=3)
    runs = [ran(m) for _ in range(10)]
    edit(m, keep_runs=2)
    runs.append(ran(m))
    assert names(m) == runs[-2:]
    assert m.state.dropped_runs[NAME].count == 9


def test_schema_7_keeps_nothing_more():
    m = machine(NAME, schema=7, runs_per_job=3)
    assert [ran(m) for _ in range(10)][-3:] == names(m)
    wait(m, 31)
    assert last_finished(m.state, NAME) is None


def test_extra_runs_use_no_room_for_payloads_and_have_a_fair_limit_of_their_own():
    m = machine("big/job", "small/job", runs_per_job=1)
    m.done(c.SetByteLimits(ByteLimits(payloads=4_000)))
    small = [ran(m, "small/job", b"x" * 100) for _ in range(3)]
    big = [ran(m, "big/job", b"x" * 100) for _ in range(60)]
    assert (names(m, "small/job"), names(m, "big/job")) == (small, big[-9:])
    assert m.state.usage.payload_bytes == 200
    assert {job: each.count for job, each in m.state.dropped_runs.items()} == {"big/job": 51}


def test_a_past_version_that_only_an_extra_run_needs_uses_no_room_for_payloads():
    used = []
    for schema in 7, 8:
        m = machine(schema=schema, runs_per_job=1)
        m.create(every_s=0, payload=b"x" * 100)
        ran(m), ran(m)
        for _ in range(110):  # more versions than the ledger keeps
            edit(m, payload=b"y")
        ran(m, fails=False)
        used.append((len(m.runs()), m.state.usage.payload_bytes))
    assert used == [(1, used[0][1]), (3, used[0][1])]


def test_a_flood_of_failures_leaves_other_teams_and_jobs_their_runs():
    m = machine("a/flood", "a/few", "a/fine", "b/job", runs_per_job=5, finished_runs=30)
    others = [ran(m, "b/job", fails=False) for _ in range(5)]
    few = [ran(m, "a/few") for _ in range(7)]
    flood = [ran(m, "a/flood") for _ in range(100)]
    fine = [ran(m, "a/fine", fails=False) for _ in range(2)]
    assert [names(m, job) for job in ("b/job", "a/few", "a/fine")] == [others, few, fine]
    assert names(m, "a/flood") == flood[-16:]
    assert m.state.dropped_runs["a/flood"].count == 84


def test_an_extra_run_does_not_hold_its_request_id():
    m = machine(NAME, "default/other")
    ran(m, id_="monthly", fails=False)
    wait(m, 31)
    m.trigger("default/other")
    assert m.done(c.TriggerJob(m.request("monthly"), NAME, None)).state is RunState.PENDING


def test_one_entry_ages_a_bounded_number_of_runs():
    m = machine()
    m.create(every_s=0, keep_runs=2_000)
    made = m.apply(*(c.TriggerJob(m.request(), NAME, b"x") for _ in range(1_200)))
    m.done(c.CancelRuns(m.request(), tuple(each.value.name for each in made), ""))
    for left in 700, 200, 0:
        wait(m, 31)
        assert (len(m.runs()), m.state.usage.payload_bytes) == (1_200, left)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(0, 12, 3))
def test_every_failure_is_stored_or_counted_and_a_restored_replica_agrees(seed):
    rng, jobs = random.Random(seed), ["a/x", "a/y", "a/z", "b/x"]
    live, twin = both = [machine(*jobs, runs_per_job=2, finished_runs=3 + 2 * seed) for _ in "12"]
    for m in both:
        m.done(c.SetByteLimits(ByteLimits(outputs=seed % 2 * 20, payloads=4_000)))
    failed = 0
    for _ in range(200):
        job, roll, size = rng.choice(jobs), rng.random(), rng.choice([0, 1, 150])
        undone = [r.name for r in live.runs(job) if r.state == "FAILED" and r.payload]
        failed += (roll < 0.55) - (0.75 <= roll < 0.83 and bool(undone))
        for m in both:
            if roll < 0.75:
                name = ran(m, job, b"x" * (size + 1), fails=roll < 0.55, output="out")
                assert last_finished(m.state, job).name == name
            elif roll < 0.83 and undone:
                assert m.done(c.RetryRuns(m.request(), (undone[0],))) == (None,)
                end(m, undone[0], fails=False)
            elif roll < 0.9:
                edit(m, job, payload=b"p" * (size % 7), keep_runs=3 * (size == 1))
            else:
                wait(m, 12)
        if roll * 1_000 % 1 < 0.03:
            for m in both:
                limits, m.state = m.state.byte_limits, transfers.move(m.state, ("a", "b"))
                m.done(c.SetByteLimits(limits))
        assert snapshot(twin.state) == snapshot(live.state)
        twin.state = restore(snapshot(live.state))
        assert twin.state.usage.payloads == live.state.usage.payloads
        assert set(twin.state.failed) == set(live.state.failed)
        stored = sum(r.state == "FAILED" and bool(r.payload) for r in live.state.runs.values())
        assert stored + sum(each.count for each in live.state.dropped_runs.values()) == failed
    for job in jobs:
        live.done(c.DeleteJob(live.request(), job, 0, True))
    state = live.state
    assert state.last_runs == state.dropped_runs == state.failed == state.extras.undone == {}
    assert (state.usage.payload_bytes, state.extras.bytes.total) == (0, 0)


def test_a_summary_keeps_its_interval_after_the_previous_one_is_evicted():
    m = machine(NAME, finished_runs=1)
    m.create("default/mail", every_s=0, notify=Notify((EventKind.DEAD_LETTER,), summary_ms=DAY_MS))
    ran(m)
    end(m, names(m, "default/mail")[0], fails=False)
    ran(m, fails=False)
    assert names(m, "default/mail") == []
    ran(m)
    assert [run.due_time_ms for run in m.runs("default/mail")] == [m.now_ms + DAY_MS]


def test_an_evicted_success_still_settles_a_withheld_overdue_event():
    m = machine(NAME, "default/other", finished_runs=1)
    event = Event(EventKind.OVERDUE, NAME, 0, "", m.state.index, m.now_ms)
    assert late_events._current(m.state, event, "") == event
    ran(m, fails=False), ran(m, "default/other", fails=False)
    assert (names(m), late_events._current(m.state, event, "")) == ([], None)


@pytest.mark.parametrize(("schema", "had_parts"), [(8, True), (9, True), (9, False)])
def test_a_restarted_node_remembers_a_success_that_a_partial_run_evicts(schema, had_parts):
    m = machine(NAME, schema=schema, finished_runs=1)
    if had_parts:
        edit(m, fan_out=FanOut(2))
        m.done(c.AdvanceParent(success := m.trigger().name))
        for part in "01":
            end(m, f"{success}@{part}", fails=False)
    else:
        success = ran(m, fails=False)
        edit(m, fan_out=FanOut(2))
    m.apply()
    assert list(m.state.runs) == [success]
    m.state = restore(snapshot(m.state))
    partial = m.done(c.TriggerJob(m.request(), NAME, None, only=("0",)))
    m.done(c.CancelRuns(m.request(), (partial.name,), ""))
    m.apply()
    assert success not in m.state.runs
    assert last_finished(m.state, NAME).name == success
