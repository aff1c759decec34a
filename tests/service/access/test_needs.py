"""Needs across teams."""

import asyncio
from datetime import UTC, datetime, timedelta

from tocsin import Cron, Job, Param

DAILY = {"schedules": [{"cron": "@daily"}]}


async def test_needing_another_teams_job_takes_viewer_and_reruns_nothing_of_it(teams):
    await teams.admin.create_job(
        Job(name="blue/up", handler="h", queue="blue", schedules=[Cron("@daily")])
    )
    needs = [{"job": "blue/up"}]
    red = await teams.user("editor:red")
    job = {"name": "red/down", "handler": "h", "queue": "red", "needs": needs, **DAILY}
    assert (await red.error("CreateJob", job=job)).reason == "PERMISSION_DENIED"
    await (await teams.user("editor:red", "viewer:blue")).call("CreateJob", job=job)

    async def plan(*roles):
        user = await teams.user("operator:blue", *roles)
        found = await user.call(
            "BackfillJob",
            name="blue/up",
            from_time={"seconds": 1_700_000_000},
            to_time={"seconds": 1_700_100_000},
            again=True,
            downstream=True,
            validate_only=True,
        )
        return [each.job for each in found.backfill.downstream], list(found.backfill.left_out)

    assert await plan() == ([], [])
    assert await plan("viewer:red") == ([], ["red/down"])
    assert await plan("operator:red") == (["red/down"], [])


async def test_a_graph_shows_nothing_of_a_team_that_the_caller_may_not_view(teams):
    above = []
    for name in ("red/a", "blue/b", "red/c", "blue/d"):
        queue = name.partition("/")[0]
        job = Job(name=name, handler="h", queue=queue, schedules=[Cron("@daily")], needs=above)
        await teams.admin.create_job(job)
        above = [name]
    red, both = await teams.user("viewer:red"), await teams.user("viewer:red", "viewer:blue")
    assert len((await both.call("GetJobGraph", name="red/c")).graph.nodes) == 4
    found = await red.call("GetJobGraph", name="red/c")
    assert [(node.job, node.omitted_count) for node in found.graph.nodes] == [("red/c", 0)]
    assert "blue" not in str(found)
    assert (await red.error("GetJobGraph", name="blue/b")).reason == "PERMISSION_DENIED"
    assert len((await both.call("GetJobGrid", name="red/c")).grid.rows) == 4
    grid = (await red.call("GetJobGrid", name="red/c")).grid
    assert ([row.job for row in grid.rows], grid.truncated) == (["red/c"], False)
    for name in ("blue/b", "blue/"):
        assert (await red.error("GetJobGrid", name=name)).reason == "PERMISSION_DENIED"


async def test_cancelling_a_backfill_leaves_the_runs_of_another_team(teams):
    above = []
    for name in ("red/a", "red/b", "blue/c"):
        queue = name.partition("/")[0]
        job = Job(name=name, handler="h", queue=queue, schedules=[Cron("@daily")], needs=above)
        await teams.admin.create_job(job)
        above = [name]
    start = datetime(2024, 1, 1, tzinfo=UTC)
    await teams.admin.backfill(
        "red/a", start, start + timedelta(5), again=True, downstream=True, max_concurrent_runs=2
    )

    async def states(parent):
        runs = teams.admin.list_runs(parent)
        return [run.state async for run in runs if "~" in run.name]

    while (await teams.admin.get_backfill("red/a")).done_count < 6:
        await asyncio.sleep(0.01)
    await (await teams.user("operator:red", "viewer:blue")).call("CancelBackfill", name="red/a")
    assert await states("red") == ["CANCELLED"] * 4
    assert await states("blue") == ["PENDING"] * 2
    await teams.admin.cancel_backfill("red/a")
    assert await states("blue") == ["CANCELLED"] * 2


async def test_a_dry_run_of_a_retry_checks_the_current_definition(teams):
    admin = teams.admin
    await admin.create_job(Job(name="red/a", handler="h", queue="red"))
    run = (await admin.trigger("red/a")).name
    await admin.cancel_runs([run])
    await admin.update_job("red/a", params=[Param("customer")])
    user = await teams.user("operator:red")
    found = await user.call("RetryRuns", names=[run], current_definition=True, validate_only=True)
    assert "current parameters" in found.results[0].status.message


async def test_a_repair_runs_and_names_only_what_the_caller_may(teams):
    above = []
    for name in ("blue/a", "red/b", "blue/c"):
        queue = name.partition("/")[0]
        job = Job(name=name, handler="h", queue=queue, schedules=[Cron("@daily")], needs=above)
        await teams.admin.create_job(job)
        above = [name]
    start = datetime(2024, 1, 1, tzinfo=UTC)
    await teams.admin.backfill("blue/a", start, start, again=True, downstream=True, request_id="x")
    while not (await teams.admin.get_backfill("blue/a")).end_time:
        await asyncio.sleep(0.02)
    names = [f"{job}/20240101T000000Z~x" for job in ("blue/c", "red/b", "blue/a")]
    await teams.admin.cancel_runs(names)
    period = {"from_time": start, "to_time": start}
    red = await teams.user("operator:red")
    plan = (await red.call("RepairUndone", parent="red/b", **period, validate_only=True)).plan
    assert ([step.job for step in plan.steps], "blue" in str(plan)) == (["red/b"], False)
    viewer = await teams.user("operator:red", "viewer:blue")
    plan = (await viewer.call("RepairUndone", parent="red", **period, request_id="1")).plan
    assert plan.run_count == 1
    states = [(await teams.admin.get_run(name)).state.name for name in names]
    assert states == ["CANCELLED", "PENDING", "CANCELLED"]
    refused = await viewer.error("RepairUndone", parent="blue/a", **period, request_id="2")
    assert refused.reason == "PERMISSION_DENIED"
