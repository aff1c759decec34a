"""A job that waits for a failure, however indirectly, is blocked and names the run that failed."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.pipeline import Pipeline
from tocsin import After, AfterCondition, Calendar, Job, Need
from tocsin.cli.doctor import _jobs
from tocsin.testing import Cluster
from tocsin_node.planning import causes, needs

FAILED = "default/ingest/20270301T140000Z"
CAUSE = "default/ingest at 2027-03-01T14:00:00Z failed"
DAILY = "0 0 * * *"
LONG = timedelta(days=9)


@pytest.fixture
async def p():
    async with Cluster.embedded(now="2027-03-01T10:30:00Z") as cluster:
        pipeline = Pipeline(cluster)
        await pipeline.serve()
        yield pipeline


async def the_guides_pipeline(p, timeout=LONG):
    await p.job("ingest", "0 2,14 * * *")
    await p.job("orders", DAILY, "ingest", needs_timeout=timeout)
    await p.job("visits", DAILY, "ingest", needs_timeout=timeout)
    await p.job("report", DAILY, "orders", "visits", needs_timeout=timeout)
    p.broken.add("ingest 01 14:00")


async def test_every_view_of_the_last_job_names_the_run_that_failed(p):
    await the_guides_pipeline(p)
    await p.client.apply_job(Job(name="publish", handler="step", after=["report"]))
    p.broken.add("ingest 02 02:00")
    await p.to("03 00:01")

    run = await p.client.get_run("default/report/20270302T000000Z")
    assert run.state_reason.startswith(
        "waits for its needs: 0 of 2 done; "
        f"default/orders at 2027-03-02T00:00:00Z is blocked, because {CAUSE}; run: tocsin "
    )
    assert run.blocked_by == FAILED
    assert run.state_reason in [each.state_reason for each in await p.cluster.runs("report")]
    for job, count in (("orders", 2), ("report", 2), ("publish", 0)):
        (problem,) = (await p.client.get_job(job)).problems
        assert (problem.message, problem.blocked_by, problem.run_count) == (CAUSE, FAILED, count)
    (failure,) = await p.client.list_problems()
    (group,) = failure.effects
    assert (group.job_count, group.problem.run_count, group.problem.blocked_by) == (4, 6, FAILED)
    assert run.state_reason.endswith(f"tocsin job repair default/ingest --run {FAILED}")
    assert str(failure.problem.advice) == "tocsin job repair default/ingest"
    assert not group.problem.advice
    (finding,) = _jobs.problems([failure])
    assert all(
        part in finding.message for part in ("6 waiting", "default/report", "default/ingest has 2")
    )

    p.broken.clear()
    await p.client.retry_runs([FAILED, "default/ingest/20270302T020000Z"])
    await p.cluster.advance(5)
    assert not await p.client.list_problems()
    assert p.of("report") == ["02 00:00", "03 00:00"]


async def test_the_graph_marks_what_is_blocked(p):
    await the_guides_pipeline(p)
    await p.client.apply_job(Job(name="publish", handler="step", after=["report"]))
    tidy = After("ingest", AfterCondition.ANY)
    await p.client.apply_job(Job(name="tidy", handler="step", after=[tidy]))
    await p.to("02 00:01")
    graph = await p.client.job_graph("ingest", datetime(2027, 3, 1, 14, tzinfo=UTC))
    blocked = {node.job.partition("/")[2]: node.blocked_by for node in graph.nodes if node.blocked}
    assert blocked == dict.fromkeys(["orders", "visits", "report", "publish"], FAILED)


async def test_a_run_that_timed_out_names_the_root_cause_and_so_do_the_jobs_after_it(p):
    await p.job("ingest", "0 14 * * *")
    await p.job("orders", DAILY, "ingest")
    await p.job("report", DAILY, "orders", needs_timeout=timedelta(hours=1))
    await p.client.apply_job(Job(name="publish", handler="step", after=["report"]))
    await p.job("audit", DAILY, "report")
    p.broken.add("ingest 01 14:00")
    await p.to("02 01:01")
    run = await p.client.get_run("default/report/20270302T000000Z")
    assert (run.state, run.blocked_by) == ("FAILED", FAILED)
    assert run.state_reason.endswith(CAUSE)
    for job in ("publish", "audit"):
        assert [problem.blocked_by for problem in (await p.client.get_job(job)).problems] == [
            FAILED
        ]

    p.broken.clear()
    await p.client.retry_runs([FAILED], downstream=True)
    await p.cluster.advance(5)
    assert p.of("audit") == ["02 00:00"]


async def test_a_pause_blocks_and_a_job_that_only_waits_does_not(p):
    await the_guides_pipeline(p)
    p.broken.clear()
    await p.job("visits", DAILY, Need("ingest", offset=timedelta(hours=2)))
    await p.to("02 00:01")
    assert (await p.client.get_run("default/report/20270302T000000Z")).awaits_needs
    assert not await p.client.list_problems()
    await p.client.pause_job("ingest", hold=False)
    (problem,) = (await p.client.get_job("report")).problems
    assert (problem.subject, str(problem.advice)) == (
        "default/ingest",
        "tocsin job resume default/ingest",
    )
    assert not problem.blocked_by
    assert [str(group.problem.advice) for group in await p.client.list_problems()] == [
        str(problem.advice)
    ]


async def test_the_fix_covers_every_failed_time_that_a_run_needs(p):
    await p.job("ingest", "0 * * * *")
    await p.job("orders", DAILY, "ingest")
    await p.job("report", DAILY, "orders")
    p.broken |= {"ingest 01 14:00", "ingest 01 17:00"}
    await p.to("02 00:01")
    reason = await p.reason("report/20270302T000000Z")
    assert reason.endswith("run: tocsin job repair default/ingest")


async def test_a_later_run_that_is_blocked_is_found_behind_one_that_only_waits(p):
    await p.job("ingest", "0 14 * * *", queue="unserved", overlap_policy="ALLOW")
    await p.job("orders", DAILY, "ingest", needs_timeout=LONG)
    await p.to("03 00:01")
    await p.client.cancel_runs(["default/ingest/20270302T140000Z"])
    found = [s for s in (await p.client.get_job("orders")).problems if s.cause == "needs_unmet"]
    assert [problem.runs for problem in found] == [("default/orders/20270303T000000Z",)]


@pytest.mark.parametrize("case", ["backfilled", "excluded"])
async def test_the_graph_and_the_wait_reason_count_the_same_times(p, case):
    if case == "backfilled":
        await p.job("ingest", "0 2,4,14 * * *")
        start = datetime(2027, 3, 1, 1, tzinfo=UTC)
        await p.client.backfill("ingest", start, start + timedelta(hours=4), again=True)
    else:
        await p.client.apply_calendar(Calendar(name="noon", crons=["* 12 * * *"]))
        await p.job("ingest", "0 11-14 * * *", exclusions=["noon"])
    await p.job("orders", DAILY, "ingest")
    p.broken.add("ingest 01 14:00")
    await p.to("02 00:01")
    ingest, orders = (await p.client.job_graph("orders")).nodes
    assert (ingest.succeeded_count, ingest.count) == (2, 3)
    assert "2 of 3 done" in orders.reason


async def test_the_search_is_bounded_and_examines_each_run_once(p, monkeypatch):
    await p.job("ingest", "0 14 * * *")
    above = ["ingest"]
    for level in range(12):  # 4,096 paths
        names = [f"a{level}", f"b{level}"]
        for name in names:
            await p.job(name, DAILY, *above)
        above = names
    await p.client.pause_job("ingest", hold=False)
    await p.to("02 00:01")
    state = p.cluster._embedded._leader().group.replica.state
    run = state.runs["default/a11/20270302T000000Z"]
    examined, of_run = [], needs.Judge.of_run
    with monkeypatch.context() as patch:
        patch.setattr(needs.Judge, "of_run", lambda s, r: examined.append(r.name) or of_run(s, r))
        assert causes.Causes(state).of_run(run, bool).gap.job == "default/ingest"
        assert len(examined) == len(set(examined)) == 23
        examined.clear()
        patch.setattr(causes, "EXAMINED_MAX", 5)
        assert causes.Causes(state).of_run(run, bool) is None
        assert len(examined) == 5
