"""Jobs whose runs take the usual course: what they share, and that nobody else can tell."""

from __future__ import annotations

import pytest

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core.batch import pack
from tocsin_node.core.model import (
    AttemptOutcome,
    JobSpec,
    Overlap,
    Run,
    Schedule,
    ScheduleKind,
    ScopeKind,
)
from tocsin_node.core.result import Result
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.runs import find_book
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


def trails(state: State) -> int:
    return len({id(job.trail) for job in state.jobs.values()})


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


def test_jobs_go_together_again_after_a_restart(nodes: Nodes) -> None:
    nodes.due()
    nodes.finish()
    state = nodes.restart()
    nodes.due()
    assert trails(state) == 1
    assert not state.books


def test_a_job_that_had_a_book_goes_with_the_others_again(m: Machine, nodes: Nodes) -> None:
    m.limits(runs_per_job=3)
    nodes.due()
    nodes.finish()
    assert find_book(m.state, NAMES[0]) is not None
    for _ in range(5):
        nodes.due()
        nodes.finish()
    assert trails(m.state) == 1
    assert not m.state.books


def test_a_limit_elsewhere_leaves_a_herd_as_it_is(m: Machine, nodes: Nodes) -> None:
    m.done(c.SetGate(m.request(), ScopeKind.QUEUE, "mail", 0, max_held=1, rate_runs=0, burst=1))
    nodes.due()
    nodes.finish()
    assert not m.state.books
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
    assert m.state.runs[again].herd is m.state.runs[other].herd is not None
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
