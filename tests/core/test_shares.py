"""Shared limits: one namespace fills each of them, and another keeps working."""

import random
from collections import Counter
from itertools import pairwise

import pytest
from msgspec.structs import replace

from tests.support.machine import Machine
from tocsin_node.config._sections import LimitsConfig
from tocsin_node.core import command as c
from tocsin_node.core import shares
from tocsin_node.core.access import Actor, NamespacePolicy
from tocsin_node.core.model import (
    After,
    AttemptOutcome,
    ByteLimits,
    CalendarSpec,
    EventKind,
    JobSpec,
    Limits,
    Misfire,
    Notify,
    Overlap,
    RunState,
)
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.pipelines import backfill
from tocsin_node.core.rules.resources import capacity, eviction
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store import access, requests
from tocsin_node.core.store.ranking import Holder, Ranking

LIMIT = 40
REFUSING = [each for each in shares.RESOURCES if each.replicated and each.when_full == "refuse"]
EVICTING = [each for each in shares.RESOURCES if each.replicated and each.when_full == "evict"]
# Limits on one item, one job or one namespace, and limits in time.
NOT_SHARED = {
    "throttle_connections",
    "payload",
    "result",
    "jobs_per_namespace",
    "runs_per_job",
    "run_retention",
    "run_retention_ms",
    "ledger_window_ms",
    "request_retention_ms",
}


def each_of(resources):
    return pytest.mark.parametrize("resource", resources, ids=lambda each: each.name)


def machine(schema=6, **limits):
    m = Machine()
    m.done(c.UseSchema(schema))
    m.limits(**limits)
    return m


def limited(resource, monkeypatch, schema=6):
    """A machine on which only this resource has a small limit."""
    counted = resource.name in Limits.__struct_fields__
    m = machine(schema, **({resource.name: LIMIT} if counted else {}))
    if resource.in_bytes:
        m.done(c.SetByteLimits(ByteLimits(**{resource.name: LIMIT})))
    elif resource in (shares.RUN_EVENTS, shares.DEFINITION_EVENTS):
        monkeypatch.setattr(access, "EVENTS_MAX", LIMIT)
    elif not counted:
        monkeypatch.setattr(capacity, f"{resource.name.upper()}_MAX", LIMIT)
    return m


def by_root(m, scope):
    return replace(m.request(), scope=scope, actor=Actor("root", "", "Test", True))


def create(m, name, key=None, **fields):
    plan = c.Plan(m.now_ms, None, None)
    spec = JobSpec("h", overlap=Overlap.ALLOW, **fields)
    return m.one(c.CreateJob(key or c.RequestKey("", b""), name, spec, (), plan))


def finish(m, job, outcome=AttemptOutcome.SUCCEEDED, **report):
    if job not in m.state.jobs:
        create(m, job)
    run = m.trigger(job).name
    m.done(c.Complete(run, m.grant(run), outcome, retryable=False, **report))
    return run


def add_one(m, resource, namespace):
    """Has a namespace add one unit of a resource, and returns the result."""
    name = f"{namespace}/j{m.state.index}"
    if resource in (shares.JOBS, shares.PAYLOADS, shares.DEFINITION_EVENTS):
        return create(m, name, by_root(m, namespace), payload=b"x")
    if resource is shares.CALENDARS:
        return m.one(c.SetCalendar(m.request(), name, 0, CalendarSpec()))
    job = create(m, name).value
    if resource is shares.BACKFILLS:
        return m.one(c.BeginBackfill(m.request(), name, job.uid, 0, job.mark_time_ms, 1, 1, "x"))
    result = m.one(c.TriggerJob(by_root(m, namespace), name, None))
    if resource in (shares.PENDING_RUNS, shares.REQUEST_IDS, shares.RUN_EVENTS):
        return result
    run = result.value.name
    token = m.grant(run)
    if resource is shares.CHECKPOINTS:
        return m.one(c.SaveCheckpoint(run, token, b"x"))
    if resource is shares.FENCES:
        return m.one(c.AdvanceFence(run, token, name, 60_000))
    assert resource in (shares.FINISHED_RUNS, shares.OUTPUTS), f"add {resource.name} here"
    return m.one(c.Complete(run, token, AttemptOutcome.SUCCEEDED, b"x"))


def fill(m, resource, namespace, tries=2 * LIMIT):
    """How many additions are accepted before the first refusal."""
    for count in range(tries):
        result = add_one(m, resource, namespace)
        if not isinstance(result, Applied):
            assert result.reason is Reason.QUOTA_EXCEEDED, result
            return count
    return tries


def held(m, resource):
    return dict(+Counter(dict(capacity.holdings(m.state, resource))))


def set_policy(m, namespace, *, merge=False, **fields):
    policy = NamespacePolicy(namespace, **fields)
    return m.done(c.ApplyAccess(m.request(), namespaces=(policy,), merge=merge))


# -- the table -------------------------------------------------------------------------------------


def test_every_limit_has_a_row():
    configured = {field.alias or name for name, field in LimitsConfig.model_fields.items()}
    assert configured - NOT_SHARED == {each.setting for each in shares.RESOURCES} - {""}
    stored = {*Limits.__struct_fields__, *ByteLimits.__struct_fields__} - NOT_SHARED
    assert stored <= {each.name for each in shares.RESOURCES}
    state, replicated = Machine().state, [each for each in shares.RESOURCES if each.replicated]
    usage = {each: capacity.share(state, each, "a") for each in replicated}
    assert set(usage) == {*REFUSING, *EVICTING}


class Plain(Holder):
    held = 0


def test_the_ranking_always_finds_the_largest():
    chance, ranking = random.Random(1), Ranking()
    for _ in range(5_000):
        name = f"n{chance.randrange(30)}"
        holder = ranking.setdefault(name, Plain(name))
        holder.held = max(0, holder.held + chance.randint(-4, 5))
        if not holder.held:
            ranking.remove(name)
        elif holder.held > holder.rank:
            ranking.grew(holder)
        if ranking and chance.random() < 0.3:
            amounts = {each.name: each.held for each in ranking.values()}
            assert ranking.largest().name == shares.largest(amounts)
    assert len(ranking._heap) < 200


# -- refusing --------------------------------------------------------------------------------------


@each_of(REFUSING)
def test_small_namespaces_keep_working_when_one_fills_a_limit(resource, monkeypatch):
    m = limited(resource, monkeypatch)
    assert fill(m, resource, "alpha", LIMIT - 1) == LIMIT - 1
    assert list(capacity.alarms(m.state)) == []
    assert fill(m, resource, "alpha") == 1, "one namespace may still use all of a limit"
    (alarm,) = capacity.alarms(m.state)
    assert resource.label in alarm
    assert "namespace alpha" in alarm

    m.state = restore(snapshot(m.state))
    # Each may reach a tenth of the limit, until the total is 125 %.
    assert [fill(m, resource, name) for name in ("b", "c", "d", "e", "alpha")] == [4, 4, 2, 0, 0]
    assert capacity.share(m.state, resource, "b") == (4, 0, 50, LIMIT)


@each_of(REFUSING)
def test_the_limit_is_hard_before_schema_6(resource, monkeypatch):
    m = limited(resource, monkeypatch, schema=5)
    assert [fill(m, resource, name) for name in ("alpha", "bravo")] == [LIMIT, 0]
    m.done(c.UseSchema(6))
    assert fill(m, resource, "bravo") == 4


@each_of(REFUSING)
def test_a_quota_binds_only_its_namespace(resource, monkeypatch):
    m = limited(resource, monkeypatch)
    (change,) = set_policy(m, "alpha", **{resource.quota: 3})
    assert f"at most {resource.amount(3)}" in change
    assert [fill(m, resource, name, 9) for name in ("alpha", "bravo")] == [3, 9]
    refused = add_one(m, resource, "alpha")
    assert "namespace alpha" in refused.message
    assert refused.detail == {"limit": resource.quota}
    assert list(capacity.alarms(m.state)) == []


def rewrite_one(m, resource, name, size):
    """Changes what a job or its run holds of a resource to `size`, and returns the result."""
    job, (run, *_) = m.state.jobs[name], m.runs(name)
    if resource is shares.CHECKPOINTS:
        return m.one(c.SaveCheckpoint(run.name, run.last_token, bytes([size]) * size))
    if resource is shares.FENCES:
        return m.one(c.AdvanceFence(run.name, run.last_token, name, 60_000 + size))
    if resource is shares.CALENDARS:
        version = old.version if (old := m.state.calendars.get(name)) else 0
        return m.one(c.SetCalendar(m.request(), name, version, CalendarSpec()))
    spec = replace(job.spec, payload=bytes([m.state.index]) * size)
    plan = c.Plan(m.now_ms, None, None)
    return m.one(c.UpdateJob(m.request(), name, job.uid, job.version, m.now_ms, spec, (), plan))


@each_of(REFUSING)
@pytest.mark.parametrize("by_quota", [False, True], ids=["limit", "quota"])
def test_a_change_that_adds_nothing_passes_when_full(resource, by_quota, monkeypatch):
    m = limited(resource, monkeypatch)
    create(m, "alpha/job")
    m.grant(m.trigger("alpha/job").name)
    assert isinstance(rewrite_one(m, resource, "alpha/job", 3), Applied)
    if by_quota:
        set_policy(m, "alpha", **{resource.quota: 1})
    for name in ("alpha",) if by_quota else ("alpha", "b", "c", "d"):
        assert fill(m, resource, name) < LIMIT + 1
    for size in (3, 2, 0):
        result = rewrite_one(m, resource, "alpha/job", size)
        assert isinstance(result, Applied), result
    if resource.in_bytes:
        assert rewrite_one(m, resource, "alpha/job", 2).reason is Reason.QUOTA_EXCEEDED


def test_a_trigger_whose_run_exists_is_repeated_when_full():
    m = machine(pending_runs=2, request_ids=1)
    create(m, "alpha/job")
    trigger = c.TriggerJob(replace(m.request(), sent_time_ms=0), "alpha/job", None)
    run = m.done(trigger)
    m.trigger("alpha/job")  # fills the limit, and evicts the first request id
    assert m.one(trigger) == Applied(run, repeated=True)


@each_of([shares.PENDING_RUNS, shares.PAYLOADS, shares.CHECKPOINTS, shares.FENCES])
@pytest.mark.parametrize("by_quota", [False, True], ids=["limit", "quota"])
def test_a_full_limit_shows_on_the_jobs_that_it_affects(resource, by_quota, monkeypatch):
    m = limited(resource, monkeypatch)
    own, other = (create(m, f"{name}/job").value for name in ("alpha", "bravo"))
    for job in own, other:
        m.grant(m.trigger(job.name).name)
    assert capacity.job_notes(m.state, own) == []
    if by_quota:
        set_policy(m, "alpha", **{resource.quota: 3})
    fill(m, resource, "alpha")
    (note,) = capacity.job_notes(m.state, own)
    assert (resource.quota if by_quota else f"limits.{resource.setting}") in note
    assert capacity.job_notes(m.state, other) == []
    if resource in (shares.CHECKPOINTS, shares.FENCES):
        idle = create(m, "alpha/idle").value
        assert capacity.job_notes(m.state, idle) == []


@pytest.mark.parametrize("by_quota", [False, True], ids=["limit", "quota"])
def test_a_backfill_that_waits_for_room_says_so(by_quota, monkeypatch):
    m = limited(shares.PENDING_RUNS, monkeypatch)
    for namespace in "alpha", "bravo":
        add_one(m, shares.BACKFILLS, namespace)
    own, other = m.state.jobs
    assert backfill.wait_note(m.state, own) == ""
    if by_quota:
        set_policy(m, "alpha", max_pending_runs=3)  # which does not hold up a backfill
    fill(m, shares.PENDING_RUNS, "alpha")
    assert ("its backfill waits" in backfill.wait_note(m.state, own)) is not by_quota
    assert backfill.wait_note(m.state, other) == ""
    assert backfill.wait_note(m.state, create(m, "alpha/idle").value.name) == ""


def test_amounts_read_naturally():
    assert [shares.WATCHES.amount(count) for count in (1, 2)] == ["1 watch", "2 watches"]
    assert shares.DEFINITION_EVENTS.amount(2) == "2 access log events about definitions"
    assert shares.BACKFILLS.amount(1) == "1 active backfill"
    sizes = [shares.PAYLOADS.amount(size) for size in (1, 900, 1536, 64 << 20)]
    assert sizes == [f"{each} of payloads" for each in ("1 byte", "900 bytes", "1.5KiB", "64MiB")]
    m = machine()
    m.done(c.SetByteLimits(ByteLimits(payloads=1 << 20)))
    create(m, "alpha/a", payload=bytes(1000 << 10))
    assert create(m, "alpha/b", payload=bytes(30 << 10)).message == (
        "adding 30KiB would exceed limits.total_payloads (1MiB): the cluster holds 1000KiB, "
        "and namespace alpha holds 1000KiB"
    )


def test_5000_namespaces_keep_working_beside_one_that_fills_the_limits():
    count, limit = 5_000, 20_000  # the reserve of a quarter has room for one each
    m = machine(jobs=limit, pending_runs=limit, finished_runs=count + 100, request_ids=count + 100)
    m.done(c.SetByteLimits(ByteLimits(payloads=limit)))
    large = [f"large/j{number}" for number in range(limit)]
    small = [f"n{number}/job" for number in range(count)]
    definitions = [c.encode_definition(JobSpec("h"))]
    runs = {}
    for names in large, small:
        m.done(c.CreateJobs(m.request(), m.now_ms, definitions, [None], names, [0], [0], [b"x"]))
        results = m.apply(*(c.TriggerJob(m.request(), name, None) for name in names))
        runs.update(zip(names, (result.value.name for result in results), strict=True))
    one_each = {name.partition("/")[0]: 1 for name in small}
    for resource in shares.JOBS, shares.PAYLOADS, shares.PENDING_RUNS:
        assert held(m, resource) == {"large": limit, **one_each}
    assert create(m, "late/job").reason is Reason.QUOTA_EXCEEDED
    assert sum("namespace large" in alarm for alarm in capacity.alarms(m.state)) == 3

    for names in small, large[:500]:
        m.apply(*(c.Grant(runs[name], "w", "w") for name in names))
        token = m.state.index
        m.apply(*(c.Complete(runs[name], token, AttemptOutcome.SUCCEEDED) for name in names))
    for _ in range(50):  # one entry evicts a bounded number
        m.apply()
    assert held(m, shares.FINISHED_RUNS) == {"large": 100, **one_each}
    assert one_each.items() <= held(m, shares.REQUEST_IDS).items()
    assert m.trigger(small[-1]).state is RunState.PENDING


def test_a_batch_of_jobs_keeps_the_payload_quota():
    m = machine()
    set_policy(m, "alpha", max_payload_bytes=5)
    names = ["alpha/a", "bravo/a", "alpha/b", "bravo/b"]
    definitions = [c.encode_definition(JobSpec("h"))]
    m.done(c.CreateJobs(m.request(), m.now_ms, definitions, [None], names, [0], [0], [b"abc"]))
    assert list(m.state.jobs) == ["alpha/a", "bravo/a", "bravo/b"]
    assert held(m, shares.PAYLOADS) == {"alpha": 3, "bravo": 6}


def test_merging_keeps_unset_settings_and_a_cap_of_zero_counts():
    m = machine()
    set_policy(m, "alpha", max_fences=2, max_priority=7)
    set_policy(m, "alpha", merge=True, max_jobs=1)
    assert m.state.access.capped_priority("alpha", 9) == 7
    set_policy(m, "alpha", merge=True, max_priority=0)
    expected = NamespacePolicy("alpha", max_jobs=1, max_fences=2, max_priority=0)
    assert m.state.access.policy("alpha") == expected
    assert [m.state.access.capped_priority(name, 9) for name in ("alpha", "bravo")] == [0, 9]
    assert c.schema_needed(c.ApplyAccess(m.request(), namespaces=(expected,))) == 6


def test_expired_fences_clear_the_alarm(monkeypatch):
    m = limited(shares.FENCES, monkeypatch)
    fill(m, shares.FENCES, "alpha")
    m.now_ms += 60_000
    m.apply()
    assert list(capacity.alarms(m.state)) == []


# -- pending runs ----------------------------------------------------------------------------------


@pytest.mark.parametrize("overlap", [Overlap.ALLOW, Overlap.QUEUE_ALL])
def test_a_large_namespace_fires_on_time_into_its_waiting_runs(overlap):
    m = machine(pending_runs=20)
    set_policy(m, "alpha", max_pending_runs=5)
    policies = {"overlap": overlap, "misfire": Misfire.SKIP}
    m.create("alpha/flood", **policies)
    for _ in range(30):
        m.due(name="alpha/flood")
    runs = m.runs("alpha/flood")
    assert len(runs) == 20, "below the cluster's limit, a quota does not change firing"
    assert m.ledger("alpha/flood") == [("RUN", 20, ""), ("COALESCED", 10, runs[-1].name)]
    assert "alpha has 20 pending runs" in capacity.firing_note(m.state, m.state.jobs["alpha/flood"])

    for name, counts in ("alpha/new", [3]), ("bravo/small", [1, 2]):
        job = m.create(name, **policies)
        assert bool(capacity.firing_note(m.state, job)) == name.startswith("alpha")
        for _ in range(3):
            m.due(name=name)
        assert [run.covers_count for run in m.runs(name)] == counts


def test_a_namespace_over_its_quota_coalesces_once_the_cluster_is_full():
    m = machine(pending_runs=LIMIT)
    fill(m, shares.PENDING_RUNS, "alpha")
    set_policy(m, "bravo", max_pending_runs=1)
    m.create("bravo/job", overlap=Overlap.ALLOW)
    for _ in range(3):
        m.due(name="bravo/job")
    assert [run.covers_count for run in m.runs("bravo/job")] == [3]


def test_a_run_that_may_have_started_covers_nothing():
    m = machine(pending_runs=1)
    m.create(overlap=Overlap.ALLOW)
    m.due()
    (first,) = m.runs()
    m.fail(first.name, m.grant(first.name))
    m.due()
    assert [run.covers_count for run in m.runs()] == [1, 1]


@pytest.mark.parametrize(("schema", "most"), [(5, 40), (6, 50)])
def test_firing_stops_for_everybody_at_the_ceiling(schema, most):
    m = machine(schema, pending_runs=LIMIT)
    job = m.create("quiet/job")
    for name in ("alpha", "b", "c", "d"):
        assert capacity.firing_room(m.state) == most - len(m.state.waiting)
        fill(m, shares.PENDING_RUNS, name)
    assert (len(m.state.waiting), capacity.firing_room(m.state)) == (most, 0)
    assert capacity.SUSPENDED in capacity.alarms(m.state)
    assert capacity.SUSPENDED in capacity.firing_note(m.state, job)


def test_dependent_runs_cannot_take_the_room_of_other_namespaces():
    m = machine(pending_runs=LIMIT)
    m.create("alpha/extract", overlap=Overlap.ALLOW)
    create(m, "alpha/load", after=(After("alpha/extract"),))  # its worker is down
    for _ in range(LIMIT + 5):
        m.due(name="alpha/extract")
        (run,) = m.state.pending.get("alpha/extract", ())
        m.succeed(run, m.grant(run))
    m.now_ms += 10_000
    assert m.refused(m.fire("alpha/extract")) is Reason.QUOTA_EXCEEDED
    assert capacity.firing_room(m.state) == 5
    m.create("bravo/extract")
    create(m, "bravo/load", after=(After("bravo/extract"),))
    m.due(name="bravo/extract")

    m.done(c.CancelRuns(m.request(), tuple(m.state.pending.get("alpha/load", ())), ""))
    m.done(m.fire("alpha/extract"))
    assert m.state.jobs["alpha/extract"].run_count == LIMIT + 7, "late, but not lost"


def run_waiting(m, job):
    for run in list(m.state.pending.get(job, ())):
        m.succeed(run, m.grant(run))


@pytest.mark.parametrize("chain", [["up/a"], ["up/a", "up/b", "middle/c"]], ids=["direct", "far"])
def test_dependants_of_another_team_do_not_lock_out_a_third(chain):
    m = machine(pending_runs=LIMIT)
    job = m.create("up/a", overlap=Overlap.ALLOW)
    failed = finish(m, "up/a", AttemptOutcome.FAILED)
    for before, name in pairwise([*chain, "down/load"]):  # the last one's worker is down
        create(m, name, after=(After(before),))
    for _ in range(LIMIT + 5):
        m.due(name="up/a")
        for name in chain:
            run_waiting(m, name)
    m.now_ms += 10_000
    refused = m.one(m.fire("up/a"))
    assert refused.reason is Reason.QUOTA_EXCEEDED
    assert "down" not in refused.message, "the upstream team may not know the other"
    assert capacity.job_notes(m.state, job) == [refused.message]
    assert m.refused(c.TriggerJob(m.request(), "up/a", None)) is Reason.QUOTA_EXCEEDED
    assert m.done(c.RetryRuns(m.request(), (failed,))) == (Reason.QUOTA_EXCEEDED,)
    assert capacity.firing_room(m.state) == 5
    m.create("third/extract")
    create(m, "third/load", after=(After("third/extract"),))
    m.due(name="third/extract")
    assert fill(m, shares.PENDING_RUNS, "up", 1) == 1, "its other jobs are not held back"

    run_waiting(m, "down/load")
    m.done(m.fire("up/a"))


@pytest.mark.parametrize("restored", [False, True])
def test_runs_under_way_cannot_take_the_reserve_through_their_dependants(restored):
    m = machine(pending_runs=LIMIT)
    create(m, "up/job")
    for number in range(LIMIT):
        create(m, f"down/j{number}", after=(After("up/job"),))
    for _ in range(3):
        m.trigger("up/job")
    run_waiting(m, "up/job")
    assert held(m, shares.PENDING_RUNS) == {"down": 3 * LIMIT}
    if restored:
        m.state = restore(snapshot(m.state))
    assert capacity.firing_room(m.state) == LIMIT // 4
    assert capacity.SUSPENDED not in capacity.alarms(m.state)
    assert m.refused(c.TriggerJob(m.request(), "up/job", None)) is Reason.QUOTA_EXCEEDED
    names = "down", "b", "c", "d", "e"
    assert [fill(m, shares.PENDING_RUNS, name) for name in names] == [0, 4, 4, 2, 0]
    assert capacity.firing_room(m.state) == 0


def test_a_small_namespace_can_retry_while_pending_runs_are_full():
    m = machine(pending_runs=LIMIT)
    names = tuple(finish(m, f"{each}/job", AttemptOutcome.FAILED) for each in ("alpha", "bravo"))
    fill(m, shares.PENDING_RUNS, "alpha")
    assert m.done(c.RetryRuns(m.request(), names)) == (Reason.QUOTA_EXCEEDED, None)


def test_notifications_have_room_in_a_backlog(monkeypatch):
    monkeypatch.setattr("tocsin_node.core.rules.events.notifications.RESERVED", 2)
    m = machine(pending_runs=LIMIT)
    create(m, "alpha/pager", notify=Notify((EventKind.ALERT_RAISED, EventKind.DEAD_LETTER)))
    job = create(m, "alpha/job", must_succeed_within_ms=1_000).value
    leases = [(run := m.trigger(job.name).name, m.grant(run)) for _ in range(3)]
    for name in ("alpha", "b", "c", "d"):
        fill(m, shares.PENDING_RUNS, name)
    assert capacity.firing_room(m.state) == 0
    for run, token in leases:
        m.fail(run, token, retryable=False)
    m.now_ms += 1_000
    m.done(c.RaiseAlert(job.name, job.uid))
    kinds = [run.event.kind for run in m.runs("alpha/pager")]
    assert kinds == [EventKind.DEAD_LETTER, EventKind.DEAD_LETTER, EventKind.ALERT_RAISED]
    assert m.state.dropped_events["alpha/pager"].count == 1


# -- evicting --------------------------------------------------------------------------------------


@each_of(EVICTING)
@pytest.mark.parametrize(("schema", "kept"), [(5, {"alpha": 40}), (6, {"alpha": 35, "bravo": 5})])
def test_eviction_takes_from_the_largest_namespace(resource, schema, kept, monkeypatch):
    m = limited(resource, monkeypatch, schema)
    assert fill(m, resource, "bravo", 5) == 5
    assert fill(m, resource, "alpha") == 2 * LIMIT
    assert held(m, resource) == kept
    assert list(capacity.alarms(m.state)) == []
    m.state = restore(snapshot(m.state))
    m.done(c.UseSchema(6))
    fill(m, resource, "bravo")
    assert sorted(held(m, resource).values()) in ([20, 20], [19, 21])


def kept_of(m, resource, names):
    runs = map(m.state.runs.get, names)
    return [run is not None and not run.attempts[-1].output_dropped for run in runs]


@each_of([shares.FINISHED_RUNS, shares.OUTPUTS])
def test_failures_and_newest_runs_go_last(resource, monkeypatch):
    m = limited(resource, monkeypatch)
    m.limits(finished_runs=m.state.limits.finished_runs, runs_per_job=1_000)
    failure = finish(m, "a/daily", AttemptOutcome.FAILED, error_message="x")
    older, newest, monthly = (finish(m, job, result=b"x") for job in ("a/daily",) * 2 + ("a/m",))
    for _ in range(2 * LIMIT):
        finish(m, "a/busy", result=b"x")
    watched = [failure, older, newest, monthly]
    assert kept_of(m, resource, watched) == [True, False, True, True]

    m.state = restore(snapshot(m.state))
    finish(m, "a/daily", result=b"x")
    assert kept_of(m, resource, watched) == [True, False, False, True]

    # When only such runs are left, the oldest goes, and not a failure's newer neighbour.
    for number in range(LIMIT - 3):
        finish(m, f"a/once{number}", result=b"x")
    assert kept_of(m, resource, watched) == [False, False, False, True]


def test_old_runs_go_whoever_holds_them():
    m = machine(run_retention_ms=1_000)
    finish(m, "bravo/job", AttemptOutcome.FAILED)
    m.now_ms += 1_001
    finish(m, "alpha/job")
    assert held(m, shares.FINISHED_RUNS) == {"alpha": 1}


def test_one_entry_spares_a_bounded_number_of_runs(monkeypatch):
    monkeypatch.setattr(eviction, "SPARED_MAX", 7)
    m = machine()
    for number in range(20):
        finish(m, f"alpha/j{number}")
    progress = []
    for _ in range(3):
        m.limits(finished_runs=15)
        shelf = m.state.usage.finished["alpha"]
        progress.append((len(shelf.spared), shelf.held))
    assert progress == [(7, 20), (14, 20), (15, 15)]


@each_of([shares.FINISHED_RUNS, shares.OUTPUTS])
def test_one_entry_searches_a_bounded_number_of_runs(resource, monkeypatch):
    monkeypatch.setattr(eviction, "SHELVED_MAX", 100)
    m = machine()
    for job in [f"n{number}/job" for number in range(30)] + ["alpha/job"] * 11:
        finish(m, job, result=b"x")
    if resource.in_bytes:
        m.done(c.SetByteLimits(ByteLimits(outputs=LIMIT)))
    else:
        m.limits(finished_runs=LIMIT)
    assert held(m, resource)["alpha"] == 11
    m.apply()
    assert held(m, resource) == {"alpha": 10, **{f"n{number}": 1 for number in range(30)}}


@pytest.mark.parametrize("auth", [True, False])
def test_a_flood_of_requests_raises_only_its_own_floor(auth):
    m = machine(request_ids=10)
    for name in ("alpha/job", "bravo/job"):
        create(m, name)
    sent_ms = m.now_ms

    def trigger(namespace, id_, sent_ms=sent_ms):
        key = c.RequestKey(id_, b"", sent_ms, namespace if auth else "")
        return m.one(c.TriggerJob(key, f"{namespace}/job", None))

    assert not trigger("bravo", "early").repeated
    for number in range(30):
        m.now_ms += 1
        assert isinstance(trigger("alpha", f"a{number}", m.now_ms), Applied)
    m.state = restore(snapshot(m.state))
    assert trigger("bravo", "early").repeated
    assert not trigger("bravo", "delayed").repeated
    assert trigger("alpha", "a0").reason is Reason.REQUEST_EXPIRED


def test_an_id_forgotten_before_auth_was_enabled_is_not_applied_again():
    m = machine(request_ids=1)
    key = replace(m.request(), sent_time_ms=m.now_ms)
    create(m, "alpha/a", key)
    create(m, "alpha/b", m.request())
    m.done(c.DeleteJob(c.RequestKey("", b""), "alpha/a", 0, False))
    assert create(m, "alpha/a", replace(key, scope="@ann")).reason is Reason.REQUEST_EXPIRED


def test_floors_are_bounded_and_never_lost(monkeypatch):
    monkeypatch.setattr(requests, "FLOORS_MAX", 3)
    m, keys = machine(request_ids=1), []
    for number in range(9):
        m.now_ms += 1
        keys.append(c.RequestKey("id", b"", m.now_ms, f"n{number}"))
        create(m, f"n{number}/job", keys[-1])
    assert len(m.state.requests.floors) == 3
    reasons = {create(m, f"{key.scope}/job", key).reason for key in keys[:-1]}
    assert reasons == {Reason.REQUEST_EXPIRED}


def test_triggers_do_not_evict_changes_to_definitions(monkeypatch):
    m = limited(shares.RUN_EVENTS, monkeypatch)
    create(m, "alpha/job", by_root(m, "alpha"))
    fill(m, shares.RUN_EVENTS, "alpha")
    assert [each.target for each in m.state.access.definition_events] == ["alpha/job"]


@pytest.mark.parametrize("seed", range(8))
def test_a_restored_node_evicts_like_the_others(seed, monkeypatch):
    monkeypatch.setattr(eviction, "SPARED_MAX", 1)
    monkeypatch.setattr(eviction, "SHELVED_MAX", 1)
    monkeypatch.setattr(access, "EVENTS_MAX", 20)
    monkeypatch.setattr("tocsin_node.core.store.access_log.CHUNK_EVENTS", 3)
    chance = random.Random(seed)
    live, other = (machine(5, finished_runs=25, runs_per_job=5, request_ids=15) for _ in range(2))
    jobs = [f"n{number % 3}/j{number}" for number in range(8)]
    for m in live, other:
        m.done(c.SetByteLimits(ByteLimits(outputs=60)))
        for name in jobs:
            create(m, name)
    for step in range(400):
        commands = [random_command(live, chance, jobs) for _ in range(chance.randrange(1, 9))]
        if step == 60:
            commands.append(c.UseSchema(6))
        live.now_ms = other.now_ms = live.now_ms + 5_000
        assert live.apply(*commands) == other.apply(*commands), f"seed {seed}, step {step}"
        if chance.random() < 0.2:
            data = snapshot(other.state)
            assert data == snapshot(live.state), f"seed {seed}, step {step}"
            other.state = restore(data)
            assert all(held(live, each) == held(other, each) for each in (*EVICTING, *REFUSING))
    assert any(shelf.spared for shelf in live.state.usage.finished.values())


def random_command(m, chance, jobs):
    state, kind = m.state, chance.random()
    if kind < 0.35 and state.leases:
        name = chance.choice(sorted(state.leases))
        token, size = state.leases[name], chance.randrange(9)
        if chance.random() < 0.6:
            return c.Complete(name, token, AttemptOutcome.SUCCEEDED, bytes(size))
        return c.Complete(name, token, AttemptOutcome.FAILED, b"", "E", "x" * size, size > 3)
    if kind < 0.7 and state.waiting:
        return c.Grant(chance.choice(sorted(state.waiting)), "w", "w")
    if kind < 0.75 and state.waiting:
        return c.CancelRuns(m.request(), (chance.choice(sorted(state.waiting)),), "")
    ended = [run for run in state.runs.values() if run.state in (RunState.FAILED, "CANCELLED")]
    if kind < 0.8 and ended:
        return c.RetryRuns(m.request(), (chance.choice(ended).name,))
    job = chance.choice(jobs)
    return c.TriggerJob(by_root(m, job.partition("/")[0]), job, bytes(chance.randrange(3)))
