"""Parents and children in the state machine. Every entry is also applied to a restored snapshot."""

import pytest
from msgspec.structs import replace

from tests.core.test_holds import pause, resumption
from tests.support import following
from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c
from tocsin_node.core import machine
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.batch import Grants, Successes
from tocsin_node.core.model import (
    After,
    Cause,
    EventKind,
    FanOut,
    Need,
    Notify,
    Overlap,
    RunState,
    idempotency_key,
)
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.fan_out import parents
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.results import ResultReader
from tocsin_node.planning import planner

HOSTS = FanOut(host_wait_ms=1_000)


class Twinned(Machine):
    def apply(self, *commands):
        twin = restore(snapshot(self.state))
        commands = [c.decode(c.encode(x)) if isinstance(x, c.Command) else x for x in commands]
        machine.apply_entry(twin, twin.index + 1, self.now_ms, commands)
        results = super().apply(*commands)
        assert snapshot(twin) == snapshot(self.state)
        return results

    def children(self, parent):
        return [self.state.runs[name] for name in self.state.families.children.get(parent, ())]

    def start(self, parent=None):
        parent = parent or self.runs()[-1].name
        self.done(c.AdvanceParent(parent))
        return parent

    def finish(self, parent, failing=()):
        for run in self.children(parent):
            if run.part_name in failing:
                self.fail(run.name, self.grant(run.name), retryable=False)
            elif run.state is RunState.PENDING:
                self.succeed(run.name, self.grant(run.name))
        return self.state.runs[parent]

    def edit(self, **changes):
        job = self.state.jobs[NAME]
        spec = replace(job.spec, **changes)
        plan = c.Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
        seen = job.uid, job.version, job.mark_time_ms
        self.done(c.UpdateJob(self.request(), NAME, *seen, spec, (), plan))
        if NAME in self.state.updates:
            self.done(following.next_step(self.state, NAME))

    def join(self, name, principal="", **labels):
        return self.one(c.JoinHost(name, ("default",), principal, tuple(labels.items())))

    def retry(self, name, **options):
        return self.done(c.RetryRuns(self.request(), (name,), **options))[0]


@pytest.fixture
def m():
    made = Twinned()
    made.done(c.UseSchema(c.SCHEMA))
    return made


def test_only_the_parent_is_an_occurrence_a_result_an_upstream_and_an_event(m):
    m.create(fan_out=FanOut(2, ("eu", "us")), pause_after_failures=2)
    m.create("default/next", every_s=0, after=(After(NAME),))
    kinds = EventKind.ATTEMPT_FAILED, EventKind.DEAD_LETTER
    m.create("default/page", every_s=0, notify=Notify(kinds, (NAME,)))
    m.due()
    assert m.refused(c.Grant(m.runs()[0].name, "w", "w")) is Reason.NOT_READY
    parent = m.start()
    eu, us = m.children(parent)
    assert (eu.name, us.name, us.cause) == (f"{parent}@eu", f"{parent}@us", Cause.CHILD)
    assert idempotency_key(eu) != idempotency_key(us)
    assert len(m.state.waiting) == 2

    m.fail(us.name, m.grant(us.name))
    m.now_ms += 5_000
    m.fail(us.name, m.grant(us.name), retryable=False)
    assert (m.runs("default/page"), m.state.failed_count, m.state.streaks) == ([], 0, {})
    m.succeed(eu.name, m.grant(eu.name))
    (ended,) = m.runs()
    assert (ended.state, ended.end_index) == (RunState.FAILED, m.state.index)
    (event,) = (run.event for run in m.runs("default/page"))
    assert (event.run, event.error_kind) == (parent, "children-failed")
    assert event.error_message == "1 of 2 parts succeeded, 1 failed; first: us: Boom: not retryable"
    assert (m.state.failed_count, m.state.streaks, m.runs("default/next")) == (1, {NAME: 1}, [])

    assert m.retry(us.name) is Reason.RUN_IS_CHILD
    assert m.retry(parent) is None
    m.start()
    assert [run.state for run in m.children(parent)] == [RunState.SUCCEEDED, RunState.PENDING]
    assert m.finish(parent).state is RunState.SUCCEEDED
    assert [run.upstream for run in m.runs("default/next")] == [parent]
    assert m.ledger() == [("RUN", 1, "")]


def test_children_are_created_and_cancelled_in_bounded_steps(m):
    m.create(every_s=0, fan_out=FanOut(2 * parents.STEP + 1))
    parent = m.trigger().name
    for expected in (parents.STEP, 2 * parents.STEP):
        m.start(parent)
        assert len(m.children(parent)) == expected
        assert len(m.state.changed_runs) == parents.STEP + 1
    token = m.grant(f"{parent}@7")
    m.done(c.CancelRuns(m.request(), (parent,), "enough"))
    assert list(m.state.changed_runs) == [parent]
    assert m.refused(c.Grant(f"{parent}@8", "w", "w")) is Reason.NOT_READY
    while parents.step_size(m.state, m.state.runs[parent]):
        m.start(parent)
        assert len(m.state.changed_runs) <= parents.STEP + 1
    assert (m.state.runs[parent].state, m.state.waiting) == (RunState.LEASED, {})
    m.fail(f"{parent}@7", token)
    assert (m.state.runs[parent].state, m.state.runs[parent].reason) == ("CANCELLED", "enough")
    assert len(m.children(parent)) == 2 * parents.STEP


def test_parts_granted_in_one_entry_share_a_token_unless_they_run_one_at_a_time(m):
    m.create(fan_out=FanOut(4, max_parallel=2))
    m.due()
    names = [run.name for run in m.children(m.start())]
    results = m.apply(Grants("w", "w", names))
    assert [isinstance(each, Applied) for each in results] == [True, True, False, False]
    assert m.state.leases == dict.fromkeys(names[:2], m.state.index)
    m.apply(Successes(names[:2], [m.state.index] * 2, []))
    m.edit(fan_out=FanOut(4, max_parallel=1))
    index = m.state.index + 1
    done = Successes(names[2:3], [index], [])
    results = m.apply(Grants("w", "w", names[2:3]), done, Grants("w", "w", names[3:]))
    assert [isinstance(each, Applied) for each in results] == [True, True, False]


@pytest.mark.parametrize(("failing", "end"), [("1", "SUCCEEDED"), ("12", "FAILED")])
def test_tolerate_lets_some_children_fail(m, failing, end):
    m.create(fan_out=FanOut(3, tolerate=1))
    m.due()
    assert m.finish(m.start(), set(failing)).state == end


def test_overlap_applies_to_the_parent_and_an_edit_leaves_its_parts_alone(m):
    m.create(fan_out=FanOut(parents.STEP + 1))
    m.due()
    first = m.start()
    m.due()
    m.due()
    assert [outcome for outcome, *_ in m.ledger()] == ["RUN", "COALESCED"]
    assert m.refused(c.AdvanceParent(m.runs()[1].name)) is Reason.BLOCKED
    m.edit(fan_out=FanOut(2), payload=b"new")
    m.start(first)
    last = m.children(first)[-1]
    assert (last.part_index, m.state.payload_of(last)) == (parents.STEP, b"")
    m.done(c.CancelRuns(m.request(), (first,), ""))
    m.start(first)
    m.start(first)
    assert m.retry(first, current_definition=True) is Reason.PARTS_CHANGED


def test_a_retry_knows_what_succeeded_after_the_children_were_evicted(m):
    m.create(every_s=0, fan_out=FanOut(3))
    parent = m.done(c.TriggerJob(m.request(), NAME, b"own")).name
    m.finish(m.start(parent), {"1"})
    m.limits(finished_runs=1)
    assert list(m.state.runs) == [parent]
    m.edit(handler="fixed")
    assert m.retry(parent, current_definition=True) is None
    (again,) = m.children(m.start(parent))
    assert (again.part_name, again.template.handler) == ("1", "fixed")
    assert m.state.payload_of(again) == b"own"
    m.succeed(again.name, m.grant(again.name))
    assert m.state.runs[parent].state is RunState.SUCCEEDED


def test_children_leave_with_their_parent_and_never_change_its_result(m):
    m.create(fan_out=FanOut(3, tolerate=1), keep_runs=1)
    m.due()
    time_ms = m.finish(m.start(), {"0"}).nominal_time_ms
    m.edit(description="a new version")
    m.due()
    second = m.finish(m.start()).name
    assert list(m.state.runs) == [second, *(f"{second}@{n}" for n in range(3))]
    assert ResultReader(m.state, m.state.jobs[NAME]).at(time_ms) is RunState.SUCCEEDED
    m.due()
    third = m.start()
    m.done(c.DeleteJob(m.request(), NAME, 0, True))
    m.start(third)
    state = m.state
    assert (state.jobs, state.runs, state.families.children, list(state.versions)) == (
        {},
        {},
        {},
        [],
    )


def test_children_count_as_pending_runs_but_a_full_limit_never_stops_them(m):
    m.limits(pending_runs=4)
    m.create(every_s=0, fan_out=FanOut(100))
    parent = m.start(m.trigger().name)
    made = len(m.children(parent))
    assert 4 <= made == len(m.state.waiting) < 10
    assert parents.step_size(m.state, m.state.runs[parent]) == 0
    assert m.refused(c.TriggerJob(m.request(), NAME, None)) is Reason.QUOTA_EXCEEDED
    m.create("default/other", every_s=1, overlap=m.state.jobs[NAME].template.overlap)
    m.finish(parent)
    m.due(1, "default/other")
    m.limits(pending_runs=1)
    assert len(m.children(m.start(parent))) == made + 1


def test_a_parent_has_no_children_until_its_needs_release_it(m):
    m.create("default/first")
    m.create(fan_out=FanOut(2), needs=(Need("default/first"),), needs_timeout_ms=1_000)
    m.due()
    parent = m.runs()[0].name
    assert m.refused(c.AdvanceParent(parent)) is Reason.BLOCKED
    m.done(c.ReleaseRuns((parent,), m.state.index, ()))
    assert m.finish(m.start()).state is RunState.SUCCEEDED


def test_a_hold_stops_the_children_that_have_not_started(m):
    m.create(fan_out=FanOut(2))
    m.due()
    parent, job = m.start(), m.state.jobs[NAME]
    seen = job.uid, job.version, job.mark_time_ms
    m.done(c.PauseJob(m.request(), NAME, *seen, "", *planner.settle(job, m.now_ms, ()), hold=True))
    assert m.refused(c.Grant(f"{parent}@0", "w", "w")) is Reason.BLOCKED


def test_a_host_name_is_bound_to_its_principal(m):
    assert isinstance(m.join("a", "alice", role="web"), Applied)
    assert m.join("a", "bob").reason is Reason.HOST_TAKEN
    assert m.state.roster.hosts["default", "a"].labels == (("role", "web"),)
    assert isinstance(m.one(c.JoinHost("a", ("other",), "bob", ())), Applied)
    m.done(c.RemoveHost(m.request(), "a", "default"))
    assert isinstance(m.join("a", "bob"), Applied)
    assert m.refused(c.RemoveHost(m.request(), "b", "")) is Reason.HOST_NOT_FOUND


def test_targets_are_the_matching_hosts_that_had_joined_when_the_job_fired(m):
    m.create(fan_out=replace(HOSTS, labels=(("role", "web"),)))
    m.due()
    m.start()
    assert m.runs()[0].reason == "no-hosts: no host of queue default matches"
    m.now_ms += 1
    for name, role in ("b", "web"), ("a", "web"), ("db", "db"):
        m.join(name, role=role)
    m.done(c.HostsAbsent((("default", "b"),), m.state.index, False))
    m.due()
    m.join("late", role="web")
    assert [run.part_name for run in m.children(m.start())] == ["a", "b"]


def test_a_host_that_has_returned_is_not_removed_for_its_absence(m):
    m.join("a")
    seen = m.state.index
    m.join("a")
    m.done(c.HostsAbsent((("default", "a"),), seen, True))
    assert list(m.state.roster.hosts) == [("default", "a")]


def test_overlap_is_per_host_and_jitter_is_a_hash_of_job_and_host(m):
    m.join("a")
    m.join("b")
    m.create(fan_out=replace(HOSTS, jitter_ms=5_000))
    m.due()
    first = m.children(m.start())
    m.due()
    second = m.children(m.start())
    delays = [run.due_time_ms - run.nominal_time_ms for run in (*first, *second)]
    assert delays[:2] == delays[2:]
    assert 0 < delays[0] != delays[1] < 5_000
    assert m.refused(c.Grant(second[1].name, "w", "w")) is Reason.NOT_DUE
    m.now_ms += 5_000
    m.grant(first[0].name)
    assert m.refused(c.Grant(second[0].name, "w", "w")) is Reason.BLOCKED
    m.succeed(first[1].name, m.grant(first[1].name))
    m.grant(second[1].name)


def test_no_host_starts_beside_an_earlier_part_after_an_edit_forbids_overlap(m):
    m.join("web1")
    m.create(every_s=0, fan_out=FanOut(1, ("eu",)), overlap=Overlap.ALLOW)
    (part,) = m.children(m.start(m.trigger().name))
    m.edit(fan_out=HOSTS)
    (host,) = m.children(m.start(m.trigger().name))
    token = m.grant(part.name)
    m.edit(overlap=Overlap.QUEUE_ALL)
    assert m.refused(c.Grant(host.name, "w", "w")) is Reason.BLOCKED
    m.succeed(part.name, token)
    m.grant(host.name)


@pytest.mark.parametrize("is_executing", [False, True])
def test_a_parent_passes_a_withheld_one_after_an_edit_forbids_overlap(m, is_executing):
    access = NamespacePolicy("default", ("default",))
    m.apply(c.EnableAuth())
    m.done(c.ApplyAccess(m.request(), namespaces=(access,)))
    m.create(every_s=0, fan_out=FanOut(2), overlap=Overlap.ALLOW)
    earlier = m.children(m.start(m.trigger().name))
    token = m.grant(earlier[0].name) if is_executing else None
    for policy in NamespacePolicy("default"), access:
        m.done(c.ApplyAccess(m.request(), namespaces=(policy,), offboard=True))
        m.now_ms += 1
    parts = m.children(m.start(m.trigger().name))
    m.edit(overlap=Overlap.QUEUE_ALL)
    if is_executing:
        assert m.refused(c.Grant(parts[0].name, "w", "w")) is Reason.BLOCKED
        m.succeed(earlier[0].name, token)
    token = m.grant(parts[0].name)

    m.done(c.ApplyAccess(m.request(), namespaces=(access,), release_runs=True))
    assert m.refused(c.Grant(earlier[1].name, "w", "w")) is Reason.BLOCKED
    m.succeed(parts[0].name, token)
    m.succeed(parts[1].name, m.grant(parts[1].name))
    m.grant(earlier[1].name)


def test_a_triggered_parent_passes_a_held_retry_after_an_edit_forbids_overlap(m):
    m.create(every_s=0, overlap=Overlap.ALLOW)
    earlier = m.trigger().name
    m.fail(earlier, m.grant(earlier))
    pause(m, hold=True)
    m.edit(fan_out=FanOut(1))
    (part,) = m.children(m.start(m.trigger().name))
    m.edit(overlap=Overlap.QUEUE_ALL)
    assert m.state.runs[earlier].state is RunState.RETRY_WAIT
    token = m.grant(part.name)

    m.now_ms += 60_000
    m.done(resumption(m))
    assert m.refused(c.Grant(earlier, "w", "w")) is Reason.BLOCKED
    m.succeed(part.name, token)
    m.grant(earlier)
