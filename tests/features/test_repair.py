"""Repairs on a whole cluster with a virtual clock."""

from datetime import timedelta

import pytest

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
    RetryPolicy,
    RunState,
    Worker,
)
from tocsin.errors import InvalidArgument, NotFound
from tocsin.testing import Cluster
from tocsin_node.core.store import retention
from tocsin_node.planning import repair as planning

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
    plan = await p.client.repair(name, first, last, **options)
    await p.cluster.advance(30)
    return plan, await p.client.repair(name, first, plan.to_time, validate_only=True, **options)


def counts(found):
    return {
        job.job.partition("/")[2]: {
            name.removesuffix("_count"): count
            for name, count in vars(job).items()
            if name.endswith("_count") and count
        }
        for job in found.jobs
    }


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

    plan, after = await repaired(p, "c", day(1))
    assert counts(plan) == {
        "a": {"failed": 1, "skipped": 1, "succeeded": 2},
        "b": {"failed": 1, "rerun": 1, "succeeded": 3},
        "c": {"restarted": 1, "rerun": 1, "succeeded": 3},
    }
    assert (plan.run_count, plan.in_progress, plan.complete) == (6, True, False)
    for time in ("02 01:00", "03 01:00"):
        assert [name for name in p.ran if time in name] == [f"{job} {time}" for job in "abc"]
    assert (len(p.ran), after.run_count, after.in_progress, after.complete) == (6, 0, False, True)
    # The failed run was retried and the skipped time backfilled, so they keep their keys.
    runs = await p.cluster.runs("a")
    assert not [run for run in runs if "~" in run.name or run.state is not RunState.SUCCEEDED]
    await repaired(p, "a", day(1))
    assert p.ran == []


async def test_a_backfill_of_a_broken_definition_is_repaired_while_it_is_active(p):
    await p.job("a", DAILY, payload=Job.json(unexpected=1), keep_runs=3)
    await p.job("b", DAILY, "a")
    start = day(1) - timedelta(days=20)
    await p.client.backfill("a", start, again=True, downstream=True)
    await p.cluster.advance(60)
    assert not (await p.client.get_backfill("a")).end_time
    await p.job("a", DAILY, keep_runs=3)
    _, after = await repaired(p, "a", start)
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
    assert counts(after) == {
        "a": {"failed": 14, "succeeded": 1},
        "b": {"restarted": 14, "succeeded": 1},
    }
    problem = after.jobs[0].problems[0]
    assert (problem.time, problem.run) == (day(1, 1), "default/a/20270301T010000Z")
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
    assert (await p.client.repair("b", day(1))).run_count == 27
    again = await p.client.repair("a", day(1))
    assert (again.run_count, again.in_progress) == (0, True)
    await p.cluster.kill_leader()
    await p.client.resume_queue("default")
    await p.cluster.advance(30)
    assert (len(p.ran), len(set(p.ran)), p.ran[-1]) == (27, 27, "b 02 01:00")


async def test_cancelling_it_stops_its_runs(p):
    await p.job("a", "0 * * * *")
    p.broken = {f"a 01 {hour:02}:00" for hour in range(1, 16)}
    await p.to("01 15:30")
    p.broken.clear()
    await p.client.pause_queue("default")
    await p.client.repair("a", day(1))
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
    _, after = await repaired(p, "b", day(1))
    assert (counts(after)["side"], after.complete) == ({"failed": 1}, False)
    p.broken.clear()
    _, after = await repaired(p, "b", day(1))
    assert (p.ran, after.complete) == (["side 02 01:00"], True)
    await repaired(p, "b", day(1), other_jobs=["side"])
    assert p.ran == ["side 01 01:00"]


async def test_the_named_job_runs_only_within_the_period(p):
    await p.job("a", "0 2,14 * * *")
    await p.job("b", "0 0 * * *", "a")
    p.broken = {"a 01 02:00", "a 01 14:00"}
    await p.to("02 01:00")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1, 2), day(1, 2))
    assert (p.ran, after.in_progress, after.complete) == (["a 01 02:00"], False, False)
    assert "default/a at 2027-03-01T14:00:00Z failed" in after.notes[0]


async def test_after_jobs_run_once_and_a_reaction_to_a_failure_is_not_retried(p):
    await p.job("a", DAILY)
    for name, condition in (("b", AfterCondition.SUCCESS), ("undo", AfterCondition.FAILURE)):
        job = Job(name=name, handler="step", after=[After("a", condition)], retry_policy=ONCE)
        await p.client.apply_job(job)
    p.broken = {"b 01 01:00", "a 02 01:00", "undo 02 01:00"}
    await p.to("03 12:00")
    p.broken.clear()
    _, after = await repaired(p, "b", day(1))
    assert (sorted(p.ran), after.complete) == (["a 02 01:00", "b 01 01:00", "b 02 01:00"], True)


async def test_unknown_results_are_listed_and_never_run(p, monkeypatch):
    monkeypatch.setattr(retention, "RESULTS_MAX", 1)
    await p.job("a", DAILY, keep_runs=1)
    p.broken = {f"a 0{number} 01:00" for number in (1, 2, 3)}
    await p.to("03 12:00")
    p.broken.clear()
    plan, after = await repaired(p, "a", day(1))
    assert (plan.jobs[0].problems[0].time, plan.jobs[0].problems[0].state) == (day(1, 1), "unknown")
    assert "a 01 01:00" not in p.ran
    assert (after.complete, after.in_progress) == (False, False)
    assert "no longer known" in after.notes[0]


async def test_it_says_that_a_job_is_held_or_paused_or_too_new(p):
    await p.job("a", DAILY, pause_after_failures=1)
    p.broken.add("a 01 01:00")
    await p.to("02 12:00")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1))
    assert (counts(after), after.in_progress) == ({"a": {"unfinished": 1, "paused": 1}}, False)
    assert "is held" in after.notes[0]
    await p.job("b", DAILY)
    assert "was created after" in (await p.client.repair("b", day(1))).notes[0]
    await p.client.pause_job("b", hold=False)
    await p.to("03 12:00")
    assert "tocsin job resume default/b" in (await p.client.repair("b", day(1))).notes[0]


async def test_bad_requests_are_refused(p, monkeypatch):
    await p.job("a", "0 * * * *")
    await p.client.apply_job(Job(name="manual", handler="step"))
    await p.to("01 05:30")
    monkeypatch.setattr(planning, "TIMES_MAX", 4)
    with pytest.raises(NotFound):
        await p.client.repair("a", day(1), other_jobs=["gone"])
    for words, arguments, options in (
        ("no scheduled times", ("manual", day(1)), {}),
        ("before from_time", ("a", day(1, 2), day(1)), {}),
        ("in the future", ("a", day(9)), {}),
        ("up to 99", ("a", day(1)), {"other_jobs": ["a"] * 100}),
        ("shorter period", ("a", day(1)), {}),
    ):
        with pytest.raises(InvalidArgument, match=words):
            await p.client.repair(*arguments, **options)


async def test_a_cancelled_run_that_a_backfill_waits_for_is_repaired(p):
    await p.job("a", DAILY)
    await p.job("b", DAILY, "a")
    await p.to("01 12:00")
    await p.client.pause_queue("default")
    await p.client.backfill("a", day(1), again=True, downstream=True, request_id="x")
    await p.cluster.advance(1)
    await p.client.cancel_runs(["default/a/20270301T010000Z~x"])
    await p.client.resume_queue("default")
    _, after = await repaired(p, "a", day(1))
    assert (p.ran, after.complete) == (["a 01 01:00", "b 01 01:00"], True)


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
    plan, after = await repaired(p, "a", day(1))
    assert counts(plan)["b"] == {"failed": 2}
    assert (p.ran, after.complete) == (["b 01 02:00", "b 01 08:00"], True)


async def skip_first_day(p):
    """Defines `a`, whose first time is skipped when the job is resumed."""
    await p.job("a", DAILY)
    await p.client.pause_job("a", hold=False)
    await p.to("01 01:30")
    await p.client.resume_job("a", skip=True)


async def define_b(p, handler, **options):
    """Defines `b` on a queue of its own. It runs even if its input was skipped."""
    worker = Worker(queues=["own"])
    worker.add_handler("own", handler)
    await p.cluster.serve(worker)
    needs, schedules = [Need("a", if_skipped="ignore")], [Cron("0 2 * * *")]
    options = {"retry_policy": ONCE, "queue": "own", **options}
    await p.client.apply_job(
        Job(name="b", handler="own", schedules=schedules, needs=needs, **options)
    )


@pytest.mark.parametrize("before", ["nothing", "a retry", "a cancelled repair"])
async def test_a_parent_runs_all_its_parts_only_if_its_input_is_repaired(p, before):
    keys = []

    async def part(ctx):
        if ctx.run.endswith("y") and p.broken:
            raise RuntimeError("broken")
        p.ran.append(f"b {ctx.nominal_time:%d} {ctx.run[-1]}")
        keys.append(ctx.idempotency_key)

    await skip_first_day(p)
    await define_b(p, part, parts=["x", "y"])
    p.broken.add("y")
    await p.to("02 12:00")
    p.broken.clear()
    p.ran.clear()
    await p.client.pause_job("b", hold=True)
    if before == "a retry":
        await p.client.retry_runs(["default/b/20270301T020000Z"])
    await p.client.repair("a", day(1))
    await p.cluster.advance(5)
    if before == "a cancelled repair":
        await p.client.cancel_backfill("a")
        await p.client.repair("a", day(1))
    await p.client.resume_job("b")
    await p.cluster.advance(30)
    assert (p.ran[0], sorted(p.ran[1:])) == ("a 01 01:00", ["b 01 x", "b 01 y", "b 02 y"])
    assert len(set(keys)) == len(keys)
    assert (await p.client.repair("a", day(1), validate_only=True)).complete


@pytest.mark.parametrize("attempts", [1, 2])
async def test_a_checkpoint_from_before_the_input_was_repaired_is_not_used(p, attempts):
    async def resume(ctx):
        if p.broken:
            await ctx.save_checkpoint(b"half")
            raise RuntimeError("broken")
        p.ran.append(f"b from {ctx.checkpoint or 'the start'}")

    await skip_first_day(p)
    wait = timedelta(hours=1)
    policy = RetryPolicy(max_attempts=attempts, initial_backoff=wait, max_backoff=wait)
    await define_b(p, resume, retry_policy=policy)
    p.broken.add("b")
    await p.cluster.advance("2027-03-01T02:00:01Z")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1))
    assert (p.ran, after.complete) == (["a 01 01:00", "b from the start"], True)


@pytest.mark.parametrize("days", [1, 12])  # With 12, some times of `b` have no run yet.
@pytest.mark.parametrize("name", ["a", "c"])
async def test_the_next_repair_runs_what_a_cancelled_one_left_out_of_date(p, days, name):
    await p.job("a", DAILY)
    await p.job("b", "0 2 * * *", Need("a", if_skipped="ignore"), keep_runs=1)
    await p.job("c", "0 3 * * *", "b")
    for number in range(1, days + 1):
        await p.client.pause_job("a", hold=False)
        await p.to(f"{number:02} 01:30")
        await p.client.resume_job("a", skip=True)
        await p.to(f"{number:02} 12:00")
    await p.client.pause_job("b", hold=True)
    await repaired(p, "a", day(1))
    await p.client.cancel_backfill("a")
    await p.client.resume_job("b")
    await p.cluster.advance(30)
    assert (len(p.of("a")), p.of("b"), p.of("c")) == (days, [], [])

    async def shown():
        grid = await p.client.job_grid("c", day(1))
        graph = await p.client.job_graph("c", day(1) + timedelta(hours=4))
        cells = [{cell.state for cell in row.cells} for row in grid.rows]
        assert cells == [{node.state} for node in graph.nodes]
        return [node.state for node in graph.nodes]

    assert await shown() == ["succeeded", "out_of_date", "out_of_date"]
    plan, after = await repaired(p, name, day(1))
    assert counts(plan) == {"a": {"succeeded": days}, "b": {"rerun": days}, "c": {"rerun": days}}
    assert (len(p.of("b")), len(p.of("c")), after.complete) == (days, days, True)
    assert await shown() == ["succeeded"] * 3
    await repaired(p, name, day(1))
    assert p.ran == []


async def test_a_run_that_began_before_a_cancelled_repair_does_not_stand_in_for_it(p):
    async def slow(ctx):
        if p.broken:
            raise RuntimeError("broken")
        p.ran.append("b")
        await p.cluster.sleep(10)

    await skip_first_day(p)
    await define_b(p, slow)
    p.broken.add("b")
    await p.to("01 12:00")
    p.broken.clear()
    await p.client.retry_runs(["default/b/20270301T020000Z"])
    await p.cluster.advance(1)
    await p.client.repair("a", day(1))
    await p.cluster.advance(1)
    await p.client.cancel_backfill("a")
    await p.cluster.advance(30)
    assert p.ran[-2:] == ["b", "a 01 01:00"]
    _, after = await repaired(p, "a", day(1))
    assert (p.ran, after.complete) == (["b"], True)


async def test_a_rerun_behind_a_running_one_also_waits_for_a_second_repair(p):
    async def slow(ctx):
        p.ran.append("b")
        await p.cluster.sleep(60)

    await p.job("a", "0,30 1 * * *")
    await p.client.pause_job("a", hold=False)
    await p.to("01 01:45")
    await p.client.resume_job("a", skip=True)
    await define_b(p, slow, overlap_policy="QUEUE_ALL")
    await p.to("01 02:00")
    await p.cluster.advance(1)
    await p.client.repair("a", day(1, 1), day(1, 1))
    await p.cluster.advance(5)
    await p.client.pause_job("a", hold=True)
    await p.client.repair("a", day(1, 1) + timedelta(minutes=30))
    await p.to("01 02:10")
    await p.client.resume_job("a")
    await p.to("01 02:20")
    assert p.ran == ["b", "a 01 01:00", "a 01 01:30", "b"]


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
        assert (await client.repair("report", day(1))).run_count == 2 * 336
        await cluster.advance("1m")

        await client.delete_job("report", cancel_active_runs=True)
        await cluster.advance("1m")
        await cluster.kill_leader()

        assert [job.name async for job in client.list_jobs()] == ["default/ingest"]
