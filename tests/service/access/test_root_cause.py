"""A root cause, or a child's error, reaches only the callers who may see it."""

from datetime import UTC, datetime

from tests.support.api import DEADLINE_S
from tocsin import Cron, Job
from tocsin_node.service import _scans


async def test_a_root_cause_is_named_only_to_its_viewers(teams, monkeypatch):
    monkeypatch.setattr(_scans, "WAIT_S", DEADLINE_S)
    admin, above = teams.admin, []
    for name in ("blue/secret", "blue/feed", "red/load", "red/report"):
        queue = name.partition("/")[0]
        job = Job(name=name, handler="h", queue=queue, schedules=[Cron("@daily")], needs=above)
        await admin.create_job(job)
        above = [name]
    day = datetime(2024, 1, 1, tzinfo=UTC)
    await admin.backfill("blue/secret", day, day, again=True, downstream=True, request_id="x")
    root, last = (f"{job}/20240101T000000Z~x" for job in ("blue/secret", "red/report"))
    async for changes in admin.watch_runs("red/report"):
        if changes.runs:
            break
    await admin.cancel_runs([root])

    both, red = await teams.user("viewer:red", "viewer:blue"), await teams.user("viewer:red")
    assert (await both.run(last)).blocked_by == root
    assert (await both.call("GetJob", name="red/report")).job.problems[-1].blocked_by == root
    run = await red.run(last)
    assert run.state_reason.endswith("because blue/feed at 2024-01-01T00:00:00Z is blocked")
    assert "secret" not in str(run) + str(await red.call("ListRuns"))
    job = (await red.call("GetJob", name="red/report")).job
    graph = await red.call("GetJobGraph", name="red/report", time={"seconds": int(day.timestamp())})
    assert job.problems[-1].cause == "needs_unmet"
    assert [node.blocked for node in graph.graph.nodes] == [True, True]
    assert "secret" not in str(job)
    assert "blue" not in str(job.problems) + str(graph) + str(await red.call("ListProblems"))
    counted = await (await teams.user("monitor")).call("ListProblems")
    assert counted.job_counts == {"undone": 1, "blocked": 3}
    assert (
        sum(each.job_count for each in counted.groups if each.problem.cause == "needs_unmet") == 3
    )
    assert "secret" not in str(counted)


async def test_a_viewer_gets_no_message_of_a_childs_error(teams):
    await teams.root.create("red/j", queue="red", parts={"count": 1})
    session = await teams.root.work("red", features=["fan-out"])
    parent = await teams.root.trigger("red/j")
    lease = await session.lease()
    item = {"lease": lease, "error": {"kind": "Locked", "message": "hunter2"}}
    await session.report(items=[item])
    assert (await teams.root.run(parent)).children.error.message == "0: hunter2"
    assert (await teams.root.call("ListUndone")).work[0].error == "hunter2"
    viewer = await teams.user("viewer:red")
    assert (await viewer.run(parent)).children.error.kind == "Locked"
    for method in ("ListRuns", "ExportRuns", "GetOverview", "ListUndone", "ListProblems"):
        assert "hunter2" not in str(await viewer.call(method))
