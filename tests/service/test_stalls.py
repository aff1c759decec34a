"""The diagnosis of stalled jobs and what an edit does to their runs, on a virtual clock."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.support.problems import blocked, blocking
from tocsin import After, AfterCondition, Every, Job, Permanent, RunState, Worker
from tocsin.testing import Cluster
from tocsin_node.leader.blocked import diagnosis
from tocsin_node.service.problems import scan


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-03-01T10:00:00Z") as found:
        yield found


async def serve(cluster, *handlers):
    def broken(ctx):
        raise Permanent("no")

    worker = Worker()
    for name in handlers:
        worker.handler(name)(broken if name == "broken" else lambda ctx: None)
    await cluster.serve(worker)


async def causes(client):
    """The causes and subjects by job, on which get, list and the grouped survey must agree."""
    listed = {job.name: blocking(job) async for job in client.list_jobs() if blocking(job)}
    for name, found in listed.items():
        assert blocking(await client.get_job(name)) == found
    grouped = {
        (job, g.problem.message) for g in blocked(await client.list_problems()) for job in g.jobs
    }
    assert grouped == {
        (name, each.message)
        for name, found in listed.items()
        for each in found
        if each.run_count or each.cause.startswith(("upstream", "no_worker"))
    }
    return {name: [(each.cause, each.subject) for each in found] for name, found in listed.items()}


async def test_a_missing_handler_is_reported_on_a_queue_that_has_workers(cluster):
    client = cluster.client
    await serve(cluster, "other")
    await client.create_job(Job(name="a/j", handler="nobody"))
    assert await causes(client) == {}
    await client.trigger("a/j", delay="1h")
    assert await causes(client) == {"a/j": [("no_worker", "default")]}
    for _ in range(30):
        await client.trigger("a/j")
    assert await causes(client) == {"a/j": [("no_worker", "default")]}
    (problem,) = (await client.get_job("a/j")).problems
    assert problem.message == (await client.get_run(problem.runs[0])).state_reason
    assert (problem.run_count, len(problem.runs)) == (30, 5)
    await serve(cluster, "nobody")
    assert await causes(client) == {}


async def test_a_paused_queue_is_reported_before_any_run_waits(cluster):
    client = cluster.client
    await client.create_job(Job(name="a/j", handler="h"))
    await client.pause_queue("default", note="disk")
    assert await causes(client) == {"a/j": [("queue_paused", "default")]}
    for count in (0, 1):
        (group,) = await client.list_problems()
        assert group.problem.message == "queue default is paused (disk)"
        assert (group.job_count, group.problem.run_count) == (count, count)
        await client.trigger("a/j")


async def test_a_failed_or_deleted_upstream_is_reported_down_the_chain(cluster):
    client = cluster.client
    await serve(cluster, "broken", "h")
    await client.create_job(Job(name="a/first", handler="broken"))
    await client.create_job(Job(name="a/second", handler="h", after=["a/first"]))
    await client.create_job(Job(name="a/third", handler="h", after=["a/second"]))
    await client.create_job(
        Job(name="a/tidy", handler="h", after=[After("a/first", AfterCondition.ANY)])
    )
    await client.trigger("a/first")
    await cluster.advance("1s")
    failed = [("upstream_failed", "a/first")]
    assert await causes(client) == {"a/second": failed, "a/third": failed}
    ended = (await client.get_job("a/first")).last_run_time
    assert (await client.get_job("a/third")).problems[0].since_time == ended
    await client.apply_job(Job(name="a/first", handler="h"))
    await client.trigger("a/first")
    await cluster.advance("1s")
    assert await causes(client) == {}
    await client.delete_job("a/first")
    deleted = [("upstream_deleted", "a/first")]
    assert await causes(client) == {"a/second": deleted, "a/third": deleted, "a/tidy": deleted}


@pytest.mark.parametrize("old", [{"handler": "send"}, {"queue": "old"}])
async def test_an_edit_takes_its_waiting_run_to_the_new_queue_or_handler(cluster, old):
    client = cluster.client
    await serve(cluster, "send_v2")
    job = Job(name="a/digest", handler="send_v2", schedules=[Every("2s")])
    await client.create_job(replace(job, **old))
    await cluster.advance("12s")
    (run,) = await cluster.runs("a/digest")
    assert run.covers_count == 6
    # The new deadline has long passed for the waiting run, which must not be lost to it.
    job = replace(job, start_deadline=timedelta(seconds=1))
    for validate_only in (True, False):
        stalled = (await client.apply_job(job, validate_only=validate_only)).job.problems
        assert "stranded" not in [problem.cause for problem in stalled]
    await cluster.advance("1s")
    moved = await client.get_run(run.name)
    assert (moved.state, moved.handler) == (RunState.SUCCEEDED, "send_v2")
    assert moved.idempotency_key == run.idempotency_key
    (audit,) = await client.audit_jobs("a/digest")
    assert (audit.fault_count, audit.succeeded_count) == (0, audit.occurrence_count)
    assert await causes(client) == {}


async def test_many_runs_are_moved_and_keep_a_later_due_time(cluster, monkeypatch):
    monkeypatch.setattr("tocsin_node.leader.updates.STEP_RUNS", 3)
    client = cluster.client
    await client.create_job(Job(name="a/j", handler="old"))
    later = await client.trigger("a/j", delay="1h")
    await asyncio.gather(*(client.trigger("a/j") for _ in range(9)))
    await client.apply_job(Job(name="a/j", handler="new"))
    await serve(cluster, "new")
    await cluster.advance("1m")
    assert [run.name for run in await cluster.runs("a/j") if not run.end_time] == [later.name]


async def test_the_survey_examines_only_jobs_that_may_be_stalled(cluster, monkeypatch):
    client = cluster.client
    await client.apply_jobs([Job(name=f"a/j{number}", handler="h") for number in range(500)])
    await client.trigger("a/j7")
    examined, of = [], diagnosis.Diagnosis.of
    monkeypatch.setattr(
        diagnosis.Diagnosis, "of", lambda self, job, _: examined.append(job.name) or of(self, job)
    )
    (group,) = await client.list_problems()
    assert examined == list(group.jobs) == ["a/j7"]


async def test_a_survey_of_many_stalled_jobs_copies_no_index(cluster, monkeypatch):
    class NotCopied(dict):
        def __iter__(self):
            raise AssertionError("copied in one step")

        values = __iter__

    client = cluster.client
    await client.apply_jobs([Job(name=f"a/j{number}", handler="h") for number in range(9)])
    for number in range(7):
        await client.trigger(f"a/j{number}")
    await client.pause_job("a/j0", hold=True)
    await client.pause_job("a/j1", hold=True)
    expected, suspects = await client.list_problems(), scan.suspects

    def guarded(state, *rest):
        indexes = {
            key: NotCopied(getattr(state, key)) for key in ("waiting", "run_indexes", "pauses")
        }
        indexes |= {key: getattr(state, key) for key in ("families", "owed", "due")}
        return suspects(SimpleNamespace(dependants={}, needed_by={}, leases={}, **indexes), *rest)

    monkeypatch.setattr("tocsin_node.leader.blocked.suspects.COPY_MAX", 1)
    monkeypatch.setattr("tocsin_node.service.job_scope.NAMES_PER_STEP", 2)
    monkeypatch.setattr(scan, "suspects", guarded)
    assert await client.list_problems() == expected
    assert [group.job_count for group in expected] == [7, 1, 1]
