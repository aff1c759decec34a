"""A problem reveals nothing about a namespace that the caller may not view."""

from tocsin import Job


async def test_teams_and_monitors_see_only_what_they_may(teams):
    admin = teams.admin
    await admin.create_job(Job(name="blue/secret", handler="hidden", queue="blue"))
    await admin.create_job(Job(name="blue/gone", handler="h", queue="blue"))
    await admin.create_job(Job(name="red/next", handler="h", queue="red", after=["blue/gone"]))
    await admin.trigger("blue/secret")
    await admin.delete_job("blue/gone")
    assert {group.jobs for group in await admin.list_problems()} == {
        ("blue/secret",),
        ("red/next",),
    }

    monitor = await (await teams.user("monitor")).call("ListProblems")
    counts = {(group.problem.cause, group.job_count) for group in monitor.groups}
    assert counts == {("no_worker", 1), ("upstream_deleted", 1)}
    assert not any(word in str(monitor) for word in ("secret", "hidden", "gone", "next"))

    await admin.pause_queue("blue")
    red = await teams.user("viewer:red")
    found = await red.call("ListProblems")
    assert found.HasField("scan_time")
    (own,) = (await red.call("GetJob", name="red/next")).job.problems
    assert own.message == "no worker offers handler 'h' on queue 'red'"
    assert ([group.problem for group in found.groups], found.job_counts) == ([own], {})
    assert (await red.error("ListProblems", parent="blue")).reason == "PERMISSION_DENIED"
    both = await teams.user("viewer:red", "viewer:blue")
    _, problem = (await both.call("GetJob", name="red/next")).job.problems
    assert problem.message == "upstream job blue/gone was deleted"
