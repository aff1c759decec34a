"""Repairs of a period, on a whole cluster with a virtual clock."""

from collections import Counter
from datetime import timedelta

import pytest

from tests.support.old_repairs import begin_old_repair
from tests.support.pipeline import ONCE, Pipeline, day
from tocsin import (
    After,
    AfterCondition,
    Calendar,
    CalendarDates,
    Cron,
    Job,
    MisfirePolicy,
    Need,
    RunState,
)
from tocsin.errors import InvalidArgument, NotFound
from tocsin.testing import Cluster
from tocsin_node.core.store import retention
from tocsin_node.planning import unlisted
from tocsin_node.service.jobs import _repair_undone

DAILY = "0 1 * * *"
LONG = timedelta(days=30)


@pytest.fixture
async def p():
    async with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster:
        pipeline = Pipeline(cluster)
        await pipeline.serve()
        yield pipeline


async def repaired(p, name, first, last=None, **options):
    """Repairs a period, and returns the plan and the survey afterwards."""
    p.ran.clear()
    plan = await p.client.repair_undone(name, from_time=first, to_time=last, **options)
    await p.cluster.advance(30)
    return plan, await p.client.repair_undone(
        name, from_time=first, to_time=plan.to_time, validate_only=True, **options
    )


def counts(plan):
    """By job and action, the number of times."""
    found = {}
    for step in plan.steps:
        found.setdefault(step.job.partition("/")[2], Counter())[step.action] += step.time_count
    return found


async def test_it_runs_what_is_missing_upstream_first_and_nothing_twice(p):
    await p.client.apply_calendar(Calendar(name="off", dates=[CalendarDates("2027-03-05")]))
    await p.job("a", DAILY, exclusions=["off"])
    await p.job("b", DAILY, Need("a", if_skipped="ignore"), needs_timeout=timedelta(hours=1))
    await p.job("c", DAILY, "b", needs_timeout=LONG)
    p.broken.add("a 02 01:00")
    await p.to("02 12:00")
    await p.client.pause_job("a", hold=False)
    await p.to("03 01:30")
    await p.client.resume_job("a", skip=True)
    await p.to("05 12:00")
    p.broken.clear()

    plan, after = await repaired(p, "default/", day(1))
    assert counts(plan) == {"a": {"retry": 1, "backfill": 1}, "b": {"retry": 1}}
    assert (plan.run_count, plan.in_progress, plan.complete) == (3, True, False)
    assert [name for name in p.ran if "02 01:00" in name] == [f"{job} 02 01:00" for job in "abc"]
    # `b` has succeeded without the skipped time, so the plan only names it.
    assert [name for name in p.ran if "03 01:00" in name] == ["a 03 01:00"]
    (note,) = plan.notes
    assert note.startswith("default/b has succeeded for its time 2027-03-03T01:00:00Z without")
    assert "job backfill --again" in note
    assert (len(p.ran), after.run_count, after.in_progress, after.complete) == (4, 0, False, True)
    # The failed run was retried and the skipped time backfilled, so they keep their keys.
    runs = await p.cluster.runs("a")
    assert not [run for run in runs if "~" in run.name or run.state is not RunState.SUCCEEDED]
    await repaired(p, "a", day(1))
    assert p.ran == []


@pytest.mark.parametrize("has_period", [True, False])
async def test_a_backfill_of_a_broken_definition_is_repaired_while_it_is_active(p, has_period):
    await p.job("a", DAILY, payload=Job.json(unexpected=1), keep_runs=3)
    await p.job("b", DAILY, "a")
    start = day(1) - timedelta(days=20)
    await p.client.backfill("a", start, again=True, downstream=True)
    await p.cluster.advance(60)
    assert not (await p.client.get_backfill("a")).end_time
    await p.job("a", DAILY, keep_runs=3)
    _, after = await repaired(p, "a", start if has_period else None)
    assert after.complete
    assert len(p.of("a")) == len(p.of("b")) == len(set(p.ran)) / 2 == 20
    assert all(p.ran.index(f"a {time}") < p.ran.index(f"b {time}") for time in p.of("b"))


async def test_times_that_fail_again_are_reported_and_hold_up_no_others(p):
    await p.job("a", "0 * * * *")
    await p.job("b", "0 * * * *", "a", needs_timeout=timedelta(minutes=5))
    p.broken = {f"a 01 {hour:02}:00" for hour in range(1, 16)}
    await p.to("01 15:30")
    p.broken.remove("a 01 15:00")
    _, after = await repaired(p, "a", day(1))
    assert p.ran == ["a 01 15:00", "b 01 15:00"]
    assert (after.in_progress, after.complete) == (False, False)
    assert counts(after)["a"] == {"retry": 14}
    step = after.steps[0]
    assert (step.from_time, step.run) == (day(1, 1), "default/a/20270301T010000Z")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1))
    assert (after.complete, len(p.ran)) == (True, 28)


async def test_a_repeat_runs_nothing_twice_and_a_new_leader_continues(p):
    await p.job("a", "0 * * * *", misfire_policy=MisfirePolicy.SKIP)
    await p.job("b", DAILY, Need("a", if_skipped="ignore"))
    await p.client.pause_job("a", hold=False)
    await p.to("02 01:30")
    await p.client.resume_job("a")
    await p.cluster.advance(5)
    await p.client.pause_queue("default")
    p.ran.clear()
    assert (await p.client.repair_undone("default/", from_time=day(1))).run_count == 26
    again = await p.client.repair_undone("a", from_time=day(1))
    assert (again.run_count, again.in_progress) == (0, True)
    await p.cluster.kill_leader()
    await p.client.resume_queue("default")
    await p.cluster.advance(30)
    assert p.ran.index("a 01 01:00") < p.ran.index("b 01 01:00")
    assert (len(p.of("a")), len(set(p.ran)), p.of("b")) == (25, 26, ["01 01:00"])


async def test_cancelling_it_stops_its_backfill(p):
    await p.job("a", "0 * * * *")
    await p.client.pause_job("a", hold=False)
    await p.to("01 15:30")
    await p.client.resume_job("a", skip=True)
    await p.client.pause_queue("default")
    await p.client.repair_undone("a", from_time=day(1))
    await p.cluster.advance(1)
    assert (await p.client.cancel_backfill("a")).cancelled
    await p.client.resume_queue("default")
    await p.cluster.advance(30)
    assert p.ran == []
    _, after = await repaired(p, "a", day(1))
    assert (after.complete, len(p.ran)) == (True, 15)


async def test_another_dependant_takes_part_only_with_the_times_that_need_a_repair(p):
    await p.job("a", DAILY)
    await p.job("b", DAILY, "a", needs_timeout=LONG)
    await p.job("side", DAILY, Need("a", on_failure="fail"))
    p.broken = {"a 02 01:00", "side 01 01:00", "side 02 01:00"}
    await p.to("03 12:00")
    p.broken.remove("a 02 01:00")
    await repaired(p, "a", day(1))
    assert p.ran == ["a 02 01:00", "b 02 01:00"]
    assert [row.from_time.day for row in await p.client.list_undone("side")] == [1, 2]
    p.broken.clear()
    _, after = await repaired(p, "side", day(2))
    assert (p.ran, after.complete) == (["side 02 01:00"], True)
    await repaired(p, "default/", day(1))
    assert p.ran == ["side 01 01:00"]


async def test_the_named_job_runs_only_within_the_period(p):
    await p.job("a", "0 2,14 * * *")
    await p.job("b", "0 0 * * *", "a")
    p.broken = {"a 01 02:00", "a 01 14:00"}
    await p.to("02 01:00")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1, 2), day(1, 2))
    assert (p.ran, after.in_progress, after.complete) == (["a 01 02:00"], False, True)
    plan, _ = await repaired(p, "b", day(1))
    assert (p.ran, plan.in_progress, plan.complete) == ([], False, False)
    assert "default/a at 2027-03-01T14:00:00Z failed" in plan.steps[0].reason


async def test_after_jobs_run_once_and_a_reaction_to_a_failure_is_retried_only_on_request(p):
    await p.job("a", DAILY)
    for name, condition in (("b", AfterCondition.SUCCESS), ("undo", AfterCondition.FAILURE)):
        job = Job(name=name, handler="step", after=[After("a", condition)], retry_policy=ONCE)
        await p.client.apply_job(job)
    p.broken = {"b 01 01:00", "a 02 01:00", "undo 02 01:00"}
    await p.to("03 12:00")
    p.broken.clear()
    await repaired(p, "a", day(1))
    assert p.ran == ["a 02 01:00", "b 02 01:00"]
    _, after = await repaired(p, "default/", day(1))
    assert (sorted(p.ran), after.complete) == (["b 01 01:00", "undo 02 01:00"], True)


async def test_unknown_results_are_listed_and_never_run(p, monkeypatch):
    monkeypatch.setattr(retention, "RESULTS_MAX", 1)
    await p.job("a", DAILY, keep_runs=1)
    p.broken = {f"a 0{number} 01:00" for number in (1, 2, 3)}
    await p.to("03 12:00")
    p.broken.clear()
    plan, after = await repaired(p, "a", day(1))
    assert (plan.steps[0].from_time, plan.steps[0].action) == (day(1, 1), "refuse")
    assert "a 01 01:00" not in p.ran
    assert (after.complete, after.in_progress) == (False, False)
    assert "no longer known" in after.steps[0].reason


async def test_it_says_that_a_job_is_held_or_paused(p):
    await p.job("a", DAILY, pause_after_failures=1)
    p.broken.add("a 01 01:00")
    await p.to("02 12:00")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1))
    assert (counts(after), after.in_progress) == ({"a": {"wait": 1, "refuse": 1}}, False)
    assert "is paused; to resume it: tocsin job resume default/a" in after.steps[1].reason
    await p.job("b", DAILY)
    await p.client.pause_job("b", hold=False)
    await p.to("03 12:00")
    plan, _ = await repaired(p, "b", day(1))
    assert (p.ran, plan.complete) == ([], False)
    assert "tocsin job resume default/b" in plan.steps[0].reason


async def test_bad_requests_are_refused(p, monkeypatch):
    await p.job("a", "0 * * * *")
    await p.client.apply_job(Job(name="manual", handler="step"))
    await p.job("b", DAILY)
    await p.client.pause_job("a", hold=False)
    await p.to("01 05:30")
    await p.client.resume_job("a", skip=True)
    monkeypatch.setattr(unlisted, "TIMES_MAX", 4)
    monkeypatch.setattr(_repair_undone, "PERIOD_JOBS_MAX", 1)
    p.ran.clear()
    with pytest.raises(NotFound):
        await p.client.repair_undone("gone", from_time=day(1))
    for words, parent, options in (
        ("no scheduled times", "manual", {"from_time": day(1)}),
        ("before from_time", "a", {"from_time": day(1, 2), "to_time": day(1)}),
        ("the first time to repair", "a", {"to_time": day(1)}),
        ("in the future", "a", {"from_time": day(9)}),
        ("from_time is set", "a", {"from_time": day(1), "run": "default/a/20270301T010000Z"}),
        ("4 times without a success.*shorter period", "a", {"from_time": day(1)}),
        ("1 jobs with scheduled times", "default/", {"from_time": day(1, 5)}),
    ):
        with pytest.raises(InvalidArgument, match=words):
            await p.client.repair_undone(parent, **options)
    await p.cluster.advance(30)
    assert p.ran == []


async def test_the_plan_advises_a_retry_of_a_cancelled_run_that_a_backfill_waits_for(p):
    await p.job("a", DAILY)
    await p.job("b", DAILY, "a")
    await p.to("01 12:00")
    await p.client.pause_queue("default")
    await p.client.backfill("a", day(1), again=True, downstream=True, request_id="x")
    await p.cluster.advance(1)
    await p.client.cancel_runs(["default/a/20270301T010000Z~x"])
    await p.client.resume_queue("default")
    plan, _ = await repaired(p, "default/", day(1))
    assert (p.ran, plan.complete) == ([], False)
    assert plan.steps[0].reason.endswith("tocsin run retry default/a/20270301T010000Z~x")
    await p.client.retry_runs(["default/a/20270301T010000Z~x"])
    await p.cluster.advance(30)
    assert p.ran == ["a 01 01:00", "b 01 01:00"]


async def test_a_rerun_that_timed_out_and_was_evicted_is_repaired(p):
    await p.job("a", DAILY)
    await p.job("b", "0 2,8 * * *", "a", needs_timeout=timedelta(hours=1), keep_runs=1)
    await p.to("01 09:00")
    p.broken.add("a 01 01:00")
    await p.client.backfill("a", day(1), again=True, downstream=True)
    await p.to("01 12:00")
    p.broken.clear()
    await p.client.retry_runs([run.name for run in await p.cluster.runs("a") if "~" in run.name])
    await p.cluster.advance(5)
    assert len(await p.cluster.runs("b")) == 1
    plan, after = await repaired(p, "default/", day(1))
    assert counts(plan)["b"] == {"retry": 2}
    assert (sorted(p.ran), after.complete) == (["b 01 02:00", "b 01 08:00"], True)


async def test_deleting_a_job_ends_its_repair_and_the_log_replays():
    """One entry cancels too few of the 336 runs, so the end of the repair removes the job."""
    own_runs = {"misfire_policy": "ALL", "overlap_policy": "QUEUE_ALL"}
    async with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster:
        client = cluster.client
        for name, needs in (("ingest", []), ("report", ["ingest"])):
            hourly = [Cron("0 * * * *")]
            job = Job(name=name, handler="work", schedules=hourly, needs=needs, **own_runs)
            await client.apply_job(job)
            await client.pause_job(name, hold=False)
        await cluster.advance("14d")
        for name in ("ingest", "report"):
            await client.resume_job(name, skip=True)
        times = [day(1, 1) + timedelta(hours=hours) for hours in range(336)]
        await begin_old_repair(cluster, report=times, ingest=times)
        await cluster.advance("1m")

        await client.delete_job("report", cancel_active_runs=True)
        await cluster.advance("1m")
        await cluster.kill_leader()

        assert [job.name async for job in client.list_jobs()] == ["default/ingest"]
