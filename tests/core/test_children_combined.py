"""Parents and children together with limits, holds, retries and the roster."""

import pytest
from msgspec.structs import replace

from tests.core.test_children import HOSTS, Twinned
from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core.model import After, EventKind, FanOut, Notify, Overlap, RunState
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.rules.fan_out import children, hosts, parents
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.resources import capacity
from tocsin_node.leader.byte_limits import limit_alarms
from tocsin_node.planning import planner


def machine(schema=7):
    m = Twinned()
    m.done(c.UseSchema(schema))
    return m


def state_of(m, name):
    return m.state.runs[name].state


def hold(m):
    job = m.state.jobs[NAME]
    seen = job.uid, job.version, job.mark_time_ms
    m.done(c.PauseJob(m.request(), NAME, *seen, "", *planner.settle(job, m.now_ms, ()), hold=True))


def resume(m):
    job = m.state.jobs[NAME]
    seen = job.uid, job.version, job.mark_time_ms
    m.done(c.ResumeJob(m.request(), NAME, *seen, *planner.settle(job, m.now_ms, ())))


def can_grant(m, name):
    return isinstance(m.one(c.Grant(name, "w", "w")), Applied)


def fill(m, count):
    """Gives small namespaces pending runs."""
    for number in range(count):
        m.create(f"team{number}/job", every_s=0)
        m.trigger(f"team{number}/job")


# -- pending runs


@pytest.mark.parametrize("fan_out", [FanOut(2), HOSTS])
@pytest.mark.parametrize(("schema", "total"), [(6, 29), (7, 21)])
def test_a_job_with_children_stops_adding_runs_at_the_limit(fan_out, schema, total):
    m = machine(schema)
    m.limits(pending_runs=20)
    m.join("a")
    m.join("b")
    fill(m, 8)
    m.create(fan_out=fan_out, overlap=Overlap.ALLOW)
    for _ in range(15):
        m.due()
        m.one(c.AdvanceParent(m.runs()[-1].name))
    assert len(m.state.waiting) == total
    assert sum(run.covers_count for run in m.runs()) == 15
    for run in m.runs():
        while state_of(m, run.name) is not RunState.SUCCEEDED:
            m.finish(m.start(run.name))


def test_one_step_of_a_small_namespace_leaves_the_reserve_to_others():
    m = machine()
    m.limits(pending_runs=20)
    fill(m, 8)
    m.create(every_s=0, fan_out=FanOut(100))
    m.start(m.trigger().name)
    assert len(m.state.waiting) == 20


# -- the roster


def join(m, name, principal, queue="default"):
    return m.one(c.JoinHost(name, (queue,), principal, ()))


@pytest.mark.parametrize(
    ("large", "small", "named"),
    [
        (("alpha:one", "alpha:two"), "bravo:one", "namespace alpha"),
        (("fleet", "fleet"), "bravo-worker", "principal fleet"),
        (("", ""), "", "queue default"),
    ],
)
def test_the_roster_is_shared_fairly(large, small, named):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hosts, "ROSTER_MAX", 20)
        m = machine()
        for number in range(20):
            assert list(capacity.alarms(m.state)) == []
            assert isinstance(join(m, f"pod-{number}", large[number % 2]), Applied)
        assert isinstance(join(m, "web", small, "bravo"), Applied)
        refused = join(m, "pod-20", large[0])
        assert refused.reason is Reason.QUOTA_EXCEEDED
        assert f"{named} holds 20" in refused.message
        assert isinstance(join(m, "pod-0", large[0]), Applied)
        assert list(capacity.alarms(m.state)) == [
            f"the limit on hosts is reached; {named} holds the most"
        ]
        others = [join(m, "web", small and f"team{n}:w", f"q{n}") for n in range(5)]
        assert [isinstance(each, Applied) for each in others] == [True] * 4 + [False]
        m.done(c.HostsAbsent(tuple(m.state.roster.hosts), m.state.index, True))
        assert m.state.roster.held == {}


def test_schema_6_refuses_everybody_at_a_full_roster(monkeypatch):
    monkeypatch.setattr(hosts, "ROSTER_MAX", 1)
    m = machine(6)
    join(m, "a", "alpha:w")
    assert join(m, "b", "bravo:w").message == "the roster is at its limit of 1 hosts"


def test_a_queue_that_is_full_of_hosts_raises_an_alarm(monkeypatch):
    monkeypatch.setattr(hosts, "CHILDREN_MAX", 1)
    m = machine()
    m.join("a")
    assert list(capacity.alarms(m.state)) == ["queue default has reached its limit of 1 hosts"]


@pytest.mark.parametrize("is_subscription", [False, True])
def test_another_team_cannot_use_up_the_followers_of_a_job(is_subscription):
    fields = {"every_s": 0, "after": (After(NAME),)}
    if is_subscription:
        fields = {"every_s": 0, "notify": Notify((EventKind.DEAD_LETTER,), (NAME,))}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dependants, "DEPENDANTS_MAX", 4)
        patch.setattr(notifications, "SUBSCRIPTIONS_MAX", 4)
        m = machine()
        m.create()
        for number in range(4):
            m.create(f"other/job{number}", **fields)
        with pytest.raises(AssertionError, match="has reached its limit of 4"):
            m.create("other/more", **fields)
        m.create("default/own", **fields)
        (alarm,) = limit_alarms(m.state)
        assert alarm.endswith("of default/job is reached; namespace other holds the most")


# -- retries


def failed_on_one_host(schema=7):
    m = machine(schema)
    m.join("a", role="web")
    m.join("b", role="web")
    m.create(every_s=0, fan_out=HOSTS)
    parent = m.start(m.trigger().name)
    assert m.finish(parent, {"b"}).state is RunState.FAILED
    return m, parent


def test_a_retry_on_a_new_queue_is_refused_until_the_failed_host_serves_it():
    m, parent = failed_on_one_host()
    m.edit(queue="fleet")
    assert m.retry(parent, current_definition=True) is Reason.PARTS_CHANGED
    join(m, "b", "", "fleet")
    assert m.retry(parent, current_definition=True) is None
    assert m.children(m.start(parent))[1].template.queue == "fleet"
    assert m.finish(parent).state is RunState.SUCCEEDED


def test_a_retry_does_not_run_the_current_definition_on_a_host_that_it_excludes():
    m, parent = failed_on_one_host()
    m.edit(fan_out=replace(HOSTS, labels=(("role", "db"),)))
    assert m.retry(parent, current_definition=True) is Reason.PARTS_CHANGED


@pytest.mark.parametrize(("schema", "note"), [(6, ""), (7, ", 1 left the roster")])
def test_a_retry_records_the_hosts_that_have_left(schema, note):
    m, parent = failed_on_one_host(schema)
    m.edit(queue="fleet")
    m.done(c.RemoveHost(m.request(), "b", ""))
    assert m.retry(parent, current_definition=True) is None
    assert m.state.runs[m.start(parent)].reason == f"1 of 2 hosts succeeded{note}"


def test_a_host_that_leaves_before_its_child_is_created_is_still_required():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parents, "STEP", 1)
        m = machine()
        m.join("a")
        m.join("b")
        m.create(fan_out=HOSTS)
        m.due()
        parent = m.start()
        m.finish(parent)
        m.done(c.RemoveHost(m.request(), "b", ""))
        assert [run.part_name for run in m.children(m.start(parent))] == ["a", "b"]
        assert state_of(m, parent) is RunState.LEASED


# -- holds


@pytest.mark.parametrize("fields", [{}, {"overlap": Overlap.ALLOW, "max_concurrent_runs": 1}])
def test_a_trigger_passes_a_held_parent_which_then_waits_for_it(fields):
    m = machine()
    m.create(every_s=0, fan_out=FanOut(2), **fields)
    first = m.start(m.trigger().name)
    token = m.grant(f"{first}@0")
    hold(m)
    second = m.trigger().name
    assert m.refused(c.AdvanceParent(second)) is Reason.BLOCKED
    m.succeed(f"{first}@0", token)
    m.start(second)
    assert m.refused(c.AdvanceParent(m.trigger().name)) is Reason.BLOCKED
    resume(m)
    assert not can_grant(m, f"{first}@1")
    assert m.finish(second).state is RunState.SUCCEEDED
    assert m.finish(first).state is RunState.SUCCEEDED


def test_a_trigger_without_parts_passes_a_held_parent_and_retries():
    m = machine()
    m.create(every_s=0, fan_out=FanOut(1))
    first = m.start(m.trigger().name)
    hold(m)
    m.edit(fan_out=None)
    second = m.trigger().name
    m.fail(second, m.grant(second))
    resume(m)
    m.now_ms += 5_000
    assert not can_grant(m, f"{first}@0")
    m.succeed(second, m.grant(second))
    assert m.finish(first).state is RunState.SUCCEEDED


def test_a_passed_parent_does_not_let_others_overlap_the_trigger():
    m = machine()
    m.create(every_s=0, fan_out=FanOut(1), overlap=Overlap.ALLOW)
    m.start(m.trigger().name)
    waiting = m.trigger().name
    hold(m)
    m.edit(overlap=Overlap.QUEUE_ONE)
    m.start(m.trigger().name)
    resume(m)
    assert m.refused(c.AdvanceParent(waiting)) is Reason.BLOCKED


@pytest.mark.parametrize(("schema", "passes"), [(6, False), (7, True)])
def test_a_trigger_passes_a_held_retry_on_its_host(schema, passes):
    m = machine(schema)
    m.join("a")
    m.create(every_s=0, fan_out=HOSTS)
    first = m.start(m.trigger().name)
    m.fail(f"{first}@a", m.grant(f"{first}@a"))
    hold(m)
    assert can_grant(m, f"{m.start(m.trigger().name)}@a") is passes


# -- a slow host


def coalesce(m, parent):
    m.done(c.EndChildren((f"{parent}@slow",), m.state.index, "coalesced", hand_over=True))


def with_covered_times(schema=7, tolerate=0):
    """Three parents, of which the last has the only child that is left on the slow host."""
    m = machine(schema)
    m.join("quick")
    m.join("slow")
    m.create(fan_out=replace(HOSTS, tolerate=tolerate))
    m.create("default/next", every_s=0, after=(After(NAME),))
    names = []
    for _ in range(3):
        m.due()
        names.append(m.start())
        m.succeed(f"{names[-1]}@quick", m.grant(f"{names[-1]}@quick"))
        if names[:-1]:
            coalesce(m, names[-2])
    return m, names


def test_a_parent_succeeds_with_the_child_that_covers_its_time():
    m, names = with_covered_times()
    assert [state_of(m, name) for name in names] == [RunState.LEASED] * 3
    m.finish(names[2])
    assert [state_of(m, name) for name in names] == [RunState.SUCCEEDED] * 3
    assert [run.upstream for run in m.runs("default/next")] == names


def test_a_parent_does_not_succeed_if_the_covering_child_fails():
    m, names = with_covered_times()
    m.finish(names[2], {"slow"})
    assert [state_of(m, name) for name in names] == ["CANCELLED", "CANCELLED", "FAILED"]
    assert f"slow: covered by {names[2]}@slow, which failed" in m.state.runs[names[0]].reason
    assert m.runs("default/next") == []


def test_a_covered_parent_can_be_cancelled_and_retried_at_once():
    m, names = with_covered_times()
    m.done(c.CancelRuns(m.request(), (names[0],), "enough"))
    assert state_of(m, names[0]) is RunState.CANCELLED
    m.retry(names[0])
    m.start(names[0])
    m.finish(names[2])
    assert [state_of(m, name) for name in names] == ["LEASED", "SUCCEEDED", "SUCCEEDED"]
    assert m.finish(names[0]).stage.family.succeeded == 2


def test_a_parent_does_not_wait_for_a_covered_host_that_it_tolerates():
    m, names = with_covered_times(tolerate=1)
    assert [state_of(m, name) for name in names] == ["SUCCEEDED", "SUCCEEDED", "LEASED"]


def test_parents_that_wait_for_a_slow_host_leave_room_for_new_ones(monkeypatch):
    monkeypatch.setattr(children, "COVERED_MAX", 2)
    m, names = with_covered_times()
    assert [state_of(m, name) for name in names] == ["LEASED", "CANCELLED", "LEASED"]


def test_schema_6_cancels_a_covered_parent():
    m, names = with_covered_times(schema=6)
    assert [state_of(m, name) for name in names] == ["CANCELLED", "CANCELLED", "LEASED"]


def test_a_child_is_not_coalesced_once_the_next_one_has_started():
    m = machine()
    m.join("slow")
    m.create(fan_out=HOSTS)
    m.due()
    first = m.start()
    m.due()
    m.grant(f"{m.start()}@slow")
    coalesce(m, first)
    assert state_of(m, f"{first}@slow") is RunState.PENDING
