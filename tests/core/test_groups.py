"""Fires, grants and successes in groups, and the records that their runs share."""

import pytest

from tests.support.log import single_commands
from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core.batch import Grants, MixedFires, pack
from tocsin_node.core.model import (
    AttemptOutcome,
    JobSpec,
    Overlap,
    Run,
    Schedule,
    ScheduleKind,
    ScopeKind,
)
from tocsin_node.core.result import Applied, Reason, Result
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.replica import apply_payloads

EVERY = (Schedule(ScheduleKind.EVERY, every_ms=10_000),)
NAMES = [f"default/j{number}" for number in range(6)]


class Nodes:
    """Nodes that apply the same log; a machine says what is next."""

    def __init__(self, m: Machine) -> None:
        self.m = m
        self.states = [m.state]
        spec = JobSpec("h", schedules=EVERY, overlap=Overlap.SKIP)
        decisions, plan = planner.first(NAMES[0], spec, m.now_ms)
        m.apply(*(c.CreateJob(m.request(), name, spec, decisions, plan) for name in NAMES))

    def restart(self) -> State:
        """A further node, which begins with a snapshot."""
        self.states.append(restore(snapshot(self.m.state)))
        return self.states[-1]

    def entry(self, *commands: c.Command) -> list[Result]:
        index = self.m.state.index + 1
        told = [
            apply_payloads(state, index, self.m.now_ms, pack(commands)) for state in self.states
        ]
        assert all(each == told[0] for each in told)
        return [result for each in told[0] for result in each]

    def fire(self, *names: str) -> None:
        self.entry(*map(self.m.fire, names))

    def due(self) -> None:
        self.m.now_ms += 10_000
        self.fire(*NAMES)

    def finish(self) -> None:
        waiting = list(self.m.state.waiting)
        self.entry(*(c.Grant(run, "w1", "i1") for run in waiting))
        token = self.m.state.index
        self.entry(*(c.Complete(run, token, AttemptOutcome.SUCCEEDED) for run in waiting))

    def check(self) -> None:
        assert len({snapshot(state) for state in self.states}) == 1


@pytest.fixture
def nodes(m: Machine) -> Nodes:
    return Nodes(m)


def test_jobs_with_one_ledger_after_a_restart_write_each_into_its_own(nodes: Nodes) -> None:
    nodes.due()
    nodes.due()  # skipped, as the first runs have not ended
    nodes.finish()
    nodes.restart()
    nodes.due()
    nodes.finish()
    nodes.m.now_ms += 10_000
    nodes.fire(*NAMES[:1])
    nodes.fire(*NAMES[1:])
    nodes.check()


def test_jobs_that_differ_fire_as_one_group_and_share_records(m: Machine) -> None:
    minutely = (Schedule(ScheduleKind.CRON, cron="* * * * *"),)
    jobs = []
    for n in range(4):
        m.now_ms += 1
        jobs.append(m.create(f"t{n}/j", schedules=minutely, queue=f"q{n}", max_concurrent_runs=n))
    m.now_ms += 60_000
    names, uids = [job.name for job in jobs], [job.uid for job in jobs]
    marks = [job.mark_time_ms for job in jobs]
    marks[-1] = marks[0]  # stale
    group = MixedFires(marks[0], *planner.due(jobs[0], m.now_ms), names, uids, uids, marks)
    assert single_commands(*pack([group]))[:3] == [m.fire(name) for name in names[:3]]
    *fired, stale = m.apply(group)
    assert (fired, stale.reason) == ([Applied()] * 3, Reason.STALE_PLAN)
    Nodes(m).finish()
    assert len(m.state.finished) == 3
    assert len({(id(run.origin), id(run.stage)) for run in m.state.runs.values()}) == 1


def test_a_cached_plan_respects_each_jobs_grace_and_jitter(m: Machine) -> None:
    minutely = (Schedule(ScheduleKind.CRON, cron="* * * * *"),)
    kinds = {}, {"misfire_grace_ms": 1_000}, {"jitter_ms": 4_000}, {"priority": 1}
    jobs = [m.create(f"t/j{n}", schedules=minutely, **kind) for n, kind in enumerate(kinds)]
    decisions = [planner.due(job, m.now_ms + 65_000)[0][0] for job in jobs]
    assert [each.late for each in decisions] == [False, True, False, False]
    assert [each.due_time_ms for each in decisions] == [job.due_time_ms for job in jobs]


def test_a_group_is_limited_by_its_own_queue_only(m: Machine, nodes: Nodes) -> None:
    m.done(c.SetGate(m.request(), ScopeKind.QUEUE, "mail", 0, max_held=1, rate_runs=0, burst=1))
    nodes.due()
    nodes.finish()
    assert len(m.state.finished) == len(NAMES)
    m.done(c.SetGate(m.request(), ScopeKind.QUEUE, "default", 0, max_held=1, rate_runs=0, burst=1))
    nodes.due()
    granted = nodes.entry(*(c.Grant(run, "w1", "i1") for run in list(m.state.waiting)))
    assert [isinstance(getattr(each, "value", None), Run) for each in granted].count(True) == 1


def test_a_run_that_is_made_once_more_waits_once(m: Machine, nodes: Nodes) -> None:
    """Its job was made anew, while others of the herd that it was in are under way."""
    at_ms = m.now_ms + 5_000
    spec = JobSpec("h", schedules=(Schedule(ScheduleKind.AT, at_time_ms=at_ms),))

    def create(*names: str) -> None:
        decisions, plan = planner.first(names[0], spec, m.now_ms)
        nodes.entry(*(c.CreateJob(m.request(), name, spec, decisions, plan) for name in names))

    create("default/again", "default/other", "default/too")
    m.now_ms = at_ms
    nodes.fire("default/again", "default/other", "default/too")
    again, other, too = sorted(m.state.waiting)
    nodes.entry(*(c.Grant(run, "w1", "i1") for run in (again, too)))
    token = m.state.index
    nodes.entry(*(c.Complete(run, token, AttemptOutcome.SUCCEEDED) for run in (again, too)))
    m.one(c.Complete(again, token, AttemptOutcome.FAILED))  # too late, which is noted
    m.done(c.DeleteJob(m.request(), "default/again", 0, cancel_active=False))
    create("default/again")
    assert sorted(m.state.waiting) == [again, other]
    token = m.grant(again)
    assert m.state.unfinished().count(again) == 1
    m.succeed(again, token)
    assert list(m.state.waiting) == [other]


def test_a_paused_job_or_an_old_version_does_not_fire(m: Machine) -> None:
    job = m.create()
    seen = job.name, job.uid, job.version, job.mark_time_ms
    plan = c.Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)
    m.now_ms += 10_000
    old = m.fire()
    job = m.done(c.UpdateJob(m.request(), *seen, job.spec, (), plan))
    assert m.refused(old) is Reason.STALE_PLAN
    m.done(c.PauseJob(m.request(), job.name, job.uid, job.version, job.mark_time_ms, "", (), plan))
    assert m.refused(m.fire()) is Reason.STALE_PLAN


def test_a_limit_of_one_holds_for_the_entry_that_removes_it(m: Machine, nodes: Nodes) -> None:
    m.done(c.SetGate(m.request(), ScopeKind.QUEUE, "default", 0, max_held=1, rate_runs=0, burst=1))
    nodes.due()
    first, *others = m.state.waiting
    removal = c.DeleteGate(m.request(), ScopeKind.QUEUE, "default", 0)
    m.apply(c.Grant(first, "w", "i"), removal, Grants("w", "i", others))
    assert list(m.state.leases) == [first]


def test_jobs_share_a_ledger_until_their_histories_differ(m: Machine, nodes: Nodes) -> None:
    for _ in range(2):
        nodes.due()
        nodes.finish()
    assert len({id(m.state.ledger[name]) for name in NAMES}) == 1
    m.now_ms += 10_000
    nodes.fire(*NAMES[:2])
    assert [m.state.ledger[name].count for name in NAMES] == [3, 3, 2, 2, 2, 2]
