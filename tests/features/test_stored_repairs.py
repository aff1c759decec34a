"""Repairs that release 0.10.0 began also run again what had used their times."""

from datetime import timedelta

import pytest

from tests.cli.test_repair import Site
from tests.features.test_repair import DAILY, p, repaired  # noqa: F401
from tests.support.old_repairs import begin_old_repair
from tests.support.pipeline import ONCE, day
from tocsin import Cron, Job, Need, RetryPolicy, Worker

# ruff: noqa: F811


def tocsin(p, line):
    with p.cluster.sync_client() as client:
        done = Site(p.cluster, client)(line)
    assert done.exit_code == 0, done.output
    return done.output


async def repair_first_day(p):
    await begin_old_repair(p.cluster, a=[day(1, 1)], b=[day(1, 2)], stale=["b"])


async def follow_the_advice(p, parent):
    """Runs the commands that the plan of a period has for the times that are out of date."""
    p.ran.clear()
    plan = await p.client.repair_undone(parent, from_time=day(1))
    assert not plan.complete
    for step in plan.steps:
        if command := step.reason.partition("tocsin ")[2]:
            tocsin(p, command)
    await p.cluster.advance(30)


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
    await repair_first_day(p)
    await p.cluster.advance(5)
    if before == "a cancelled repair":
        await p.client.cancel_backfill("a")
        await begin_old_repair(p.cluster, b=[day(1, 2)], stale=["b"])
    await p.client.repair_undone("b", from_time=day(2))
    await p.client.resume_job("b")
    await p.cluster.advance(30)
    assert (p.ran[0], sorted(p.ran[1:])) == ("a 01 01:00", ["b 01 x", "b 01 y", "b 02 y"])
    assert len(set(keys)) == len(keys)
    assert (await p.client.repair_undone("default/", from_time=day(1), validate_only=True)).complete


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
    await repair_first_day(p)
    await p.cluster.advance(30)
    assert p.ran == ["a 01 01:00", "b from the start"]
    plan, _ = await repaired(p, "default/", day(1))
    assert (plan.complete, p.ran) == (True, [])


@pytest.mark.parametrize("days", [1, 12])  # With 12, some times of `b` have no run yet.
async def test_the_advice_redoes_what_a_cancelled_repair_left_out_of_date(p, days):
    await p.job("a", DAILY)
    await p.job("b", "0 2 * * *", Need("a", if_skipped="ignore"), keep_runs=1)
    await p.job("c", "0 3 * * *", "b")
    for number in range(1, days + 1):
        await p.client.pause_job("a", hold=False)
        await p.to(f"{number:02} 01:30")
        await p.client.resume_job("a", skip=True)
        await p.to(f"{number:02} 12:00")
    await p.client.pause_job("b", hold=True)
    p.ran.clear()
    a, b, c = ([day(number + 1, hour) for number in range(days)] for hour in (1, 2, 3))
    await begin_old_repair(p.cluster, a=a, b=b, c=c, stale=["b", "c"])
    await p.cluster.advance(30)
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
    assert "job backfill --again --downstream" in tocsin(p, "job grid c --from 2027-03-01")
    await repaired(p, "default/", day(1))
    assert p.ran == []
    await follow_the_advice(p, "default/")
    assert [len(p.of(job)) for job in "abc"] == [0, days, days]
    assert all(p.ran.index(f"b {n:02} 02:00") < p.ran.index(f"c {n:02} 03:00") for n in (1, days))
    assert await shown() == ["succeeded"] * 3
    plan, _ = await repaired(p, "default/", day(1))
    assert (plan.complete, p.ran) == (True, [])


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
    await repair_first_day(p)
    await p.cluster.advance(1)
    await p.client.cancel_backfill("a")
    await p.cluster.advance(30)
    assert p.ran[-2:] == ["b", "a 01 01:00"]
    await follow_the_advice(p, "b")
    assert p.ran == ["b"]
    assert (await p.client.repair_undone("b", from_time=day(1))).complete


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
    await repair_first_day(p)
    await p.cluster.advance(5)
    await p.client.pause_job("a", hold=True)
    later = day(1, 1) + timedelta(minutes=30)
    await begin_old_repair(p.cluster, a=[later], b=[day(1, 2)], stale=["b"])
    await p.to("01 02:10")
    await p.client.resume_job("a")
    await p.to("01 02:20")
    assert p.ran == ["b", "a 01 01:00", "a 01 01:30", "b"]
