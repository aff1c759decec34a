"""A team pauses its own namespace. That pause and an admin's do not replace or end each other."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.api import DEADLINE_S

RED = {"name": "red", "kind": "QUEUE_KIND_NAMESPACE"}


async def notes(teams):
    """Of the admin's pause and the team's. None stands for no pause."""
    found = await teams.admin.get_queue("red", "NAMESPACE")
    pauses = found.admin_pause, found.team_pause
    assert found.paused == any(pauses)
    return tuple(each and each.note for each in pauses)


async def test_a_team_stops_and_restarts_its_work_and_no_job_changes(teams):
    red = await teams.user("operator:red", name="ann")
    created = await teams.root.create("red/a")
    session = await teams.root.work("red")
    await red.call("PauseQueue", **RED, note="bad deploy")
    run = await red.trigger("red/a")
    job = (await red.call("GetJob", name="red/a")).job
    assert (job.etag, job.paused) == (created.etag, False)
    assert [(each.message, each.advice.command, each.run_count) for each in job.problems] == [
        (
            "namespace red is paused by its team (bad deploy)",
            "tocsin namespace resume red --team",
            1,
        )
    ]
    await red.call("ResumeQueue", **RED)
    assert (await session.lease()).run == run
    events = (await teams.root.call("ListAccessEvents")).events
    logged = [(each.principal, each.action) for each in events if each.target == "red/"]
    assert logged == [("ann", "PauseQueue"), ("ann", "ResumeQueue")]


async def test_each_side_ends_only_its_own_pause(teams):
    red = await teams.user("editor:red")
    await teams.root.call("PauseQueue", **RED, note="admin")
    error = await red.error("ResumeQueue", **RED)
    assert (error.reason, error.detail["role"]) == ("PERMISSION_DENIED", "admin")
    await red.call("PauseQueue", **RED, note="team")
    assert await notes(teams) == ("admin", "team")
    for _ in range(2):
        assert (await red.call("ResumeQueue", **RED, request_id="once")).queue.paused
    assert await notes(teams) == ("admin", None)

    await red.call("PauseQueue", **RED, note="team")
    await teams.root.call("ResumeQueue", **RED)
    assert await notes(teams) == (None, "team")
    for validate_only in (True, False):
        limited = RED | {"max_concurrent_runs": 1}
        found = await teams.root.call("UpdateQueue", queue=limited, validate_only=validate_only)
        assert found.queue.team_pause.note == "team"
        assert not found.queue.HasField("admin_pause")
    await teams.admin.resume_queue("red", "NAMESPACE", team=True)
    assert await notes(teams) == (None, None)


@pytest.mark.slow
@pytest.mark.parametrize("team", [False, True])
async def test_a_timed_pause_ends_alone(teams, team):
    await teams.admin.pause_queue("red", "stays", "NAMESPACE", team=not team)
    until = datetime.now(UTC) + timedelta(seconds=2)
    found = await teams.admin.pause_queue("red", "ends", "NAMESPACE", team=team, until=until)
    assert found.resume_time is None
    async with asyncio.timeout(DEADLINE_S):
        while "ends" in await notes(teams):
            await asyncio.sleep(0.05)
    assert await notes(teams) == (("stays", None) if team else (None, "stays"))


async def test_a_refusal_names_the_missing_role(teams):
    user = await teams.user("owner:blue", "viewer:red")
    for method in ("PauseQueue", "ResumeQueue"):
        assert (await user.error(method, **RED)).detail["role"] == "operator:red"
        error = await user.error(method, name="blue")
        assert error.detail["role"] == "admin"
        assert "tocsin namespace" in error.message
        assert (await teams.root.error(method, name="blue", team=True)).reason == "FIELD_INVALID"
    assert await notes(teams) == (None, None)
