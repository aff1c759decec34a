"""Each end of an upstream run starts a run with an idempotency key of its own."""

import pytest
from msgspec.structs import replace

from tests.core.test_dependants import A, B, D, after
from tests.support.machine import T0, Machine
from tocsin_node.admission import Violations, run_name
from tocsin_node.core import command as c
from tocsin_node.core.model import Condition, JobSpec, Schedule, ScheduleKind, utc_name
from tocsin_node.planning import backfill, planner

TIME = utc_name(T0 + 10_000)


@pytest.fixture
def m():
    """A and B are created by one entry, so they share a uid. Both have fired once."""
    m = Machine()
    m.done(c.UseSchema(7))
    spec = JobSpec("h", schedules=(Schedule(ScheduleKind.EVERY, every_ms=10_000),))
    m.apply(*(c.CreateJob(m.request(), n, spec, *planner.first(n, spec, T0)) for n in (A, B)))
    assert m.state.jobs[A].uid == m.state.jobs[B].uid
    return m


def finish(m, run):
    m.succeed(run, m.grant(run))


def fire_both(m):
    m.due(10, A)
    m.due(0, B)


def edit(m, name, **changes):
    job = m.state.jobs[name]
    seen = m.request(), name, job.uid, job.version, job.mark_time_ms
    m.done(c.UpdateJob(*seen, replace(job.spec, **changes), *planner.settle(job, m.now_ms)))


def finish_and_evict(m):
    """Returns the name of the dependant's only run."""
    (run,) = m.runs(D)
    finish(m, run.name)
    m.limits(finished_runs=0)
    m.limits()
    assert not m.runs(D)
    return run.name


def test_two_upstream_jobs_with_one_uid_each_start_a_run(m):
    m.create(D, every_s=0, after=after(A, B))
    fire_both(m)
    finish(m, f"{A}/{TIME}")
    finish(m, f"{B}/{TIME}")
    assert [run.upstream for run in m.runs(D)] == [f"{A}/{TIME}", f"{B}/{TIME}"]
    faults = Violations()
    assert [run_name(run.name, "name", faults) for run in m.runs(D)] == [r.name for r in m.runs(D)]
    faults.refuse_if_any()


@pytest.mark.parametrize(("first", "then"), [((A, B), (A, B)), ((A,), (B,)), ((A,), (A, B))])
def test_the_name_of_an_evicted_run_is_not_used_again(m, first, then):
    m.create(D, every_s=0, after=after(*first))
    fire_both(m)
    finish(m, f"{A}/{TIME}")
    used = finish_and_evict(m)
    if then != first:
        edit(m, D, after=after(*then))
    finish(m, f"{B}/{TIME}")
    (run,) = m.runs(D)
    assert run.name != used


def test_an_unambiguous_name_stays_as_in_earlier_releases(m):
    m.create(D, every_s=0, after=after(A))
    edit(m, D, priority=1)
    fire_both(m)
    finish(m, f"{A}/{TIME}")
    assert [run.name for run in m.runs(D)] == [f"{D}/after-{TIME}.{m.state.jobs[A].uid}"]


def test_the_backfill_of_a_lapsed_and_evicted_run_starts_a_new_run(m):
    edit(m, A, start_deadline_ms=1_000)
    m.create(D, every_s=0, after=after(A, condition=Condition.ANY))
    m.due(10, A)
    m.now_ms += 2_000
    m.done(c.Lapse(f"{A}/{TIME}"))
    used, job = finish_and_evict(m), m.state.jobs[A]
    change = m.done(c.BeginBackfill(m.request(), A, job.uid, T0 + 1, T0 + 10_000, 1, 1, ""))
    m.done(backfill.piece(m.state, change, 1))
    finish(m, f"{A}/{TIME}")
    (run,) = m.runs(D)
    assert run.name != used


def test_a_request_id_that_was_forgotten_and_used_again_starts_a_run_each_time(m):
    m.create(D, every_s=0, after=after(A))
    m.limits(runs_per_job=0, request_retention_ms=1)
    for count in 1, 2, 3:
        finish(m, m.done(c.TriggerJob(m.request("nightly"), A, None)).name)
        assert len(m.runs(D)) == count
        m.now_ms += 1_000
        m.done(c.CancelRuns(m.request(), (), ""))  # a new request evicts the old one
