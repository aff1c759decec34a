"""`tocsin access offboard` on a secured node."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from tests.support.access import teams  # noqa: F401
from tocsin import Client
from tocsin.access import AccessPolicy, Principal
from tocsin.cli import _plan, cli, offboard
from tocsin.errors import Unavailable


async def run(teams, *arguments, stdin=None):  # noqa: F811
    line = ["access", "offboard", *arguments, "--credentials", str(teams.cluster.admin_file)]
    return await asyncio.to_thread(CliRunner().invoke, cli, [*line, "-o", "json"], stdin)


async def summary(admin):
    access = await admin.get_access()
    return {
        "roles": {each.name: sorted(each.roles) for each in access.principals if each.roles},
        "tokens": sorted(each.principal for each in access.tokens if each.status == "active"),
        "queues": {each.name: list(each.queues) for each in access.namespaces if each.queues},
        "jobs": {job.name: job.paused async for job in admin.list_jobs()},
        "calendars": [each.name async for each in admin.list_calendars()],
        "paused": [each.name async for each in admin.list_queues(filter="paused=true")],
    }


@pytest.fixture
async def site(teams):  # noqa: F811
    await teams.policy("red", ["red", "shared"], max_jobs=9)
    await teams.policy("blue", ["blue", "shared"])
    await teams.user("editor:red", name="red-editor")
    await teams.user("worker:red", "worker:shared", name="red-worker")
    await teams.user("worker:blue", "worker:shared", name="blue-worker")
    await teams.user("operator:red", "viewer:*", name="ann")
    await teams.root.call("CreateCalendar", calendar={"name": "red/holidays"})
    await teams.root.create("red/load", exclusions=["holidays"], schedules=[{"cron": "@yearly"}])
    await teams.root.create("blue/report", after=[{"job": "red/load"}])
    await teams.root.trigger("red/load")
    for queue in ("red", "shared"):
        await teams.admin.pause_queue(queue)
    return teams


GONE = {
    "roles": {"ann": ["viewer:*"], "blue-worker": ["worker:blue", "worker:shared"]},
    "tokens": ["ann", "blue-worker"],
    "queues": {"blue": ["blue", "shared"], "default": ["default"]},
    "jobs": {"blue/report": False},
    "calendars": [],
    "paused": ["shared"],
}


async def test_only_the_team_is_removed_and_a_repeat_does_nothing(site):
    result = await run(site, "red", "--yes")
    assert result.exit_code == 0, result.stderr
    assert await summary(site.admin) == GONE
    assert [run async for run in site.admin.list_runs("red")] == []
    for warning in ("blue/report runs after red/load", "blue-worker keeps worker:shared"):
        assert f"warning: {warning}" in result.stderr
    again = await run(site, "red")
    assert (again.exit_code, json.loads(again.stdout)["changes"]) == (0, [])


async def test_it_can_be_interrupted_after_every_step(site, monkeypatch):
    def one_step(plan):
        next(iter(plan.steps.values()))()
        raise Unavailable("interrupted")

    monkeypatch.setattr(offboard, "_apply", one_step)
    steps = json.loads((await run(site, "red", "--dry-run")).stdout)["changes"]
    codes = [(await run(site, "red", "--yes")).exit_code for _ in range(len(steps) + 1)]
    assert codes == [5] * len(steps) + [0]
    assert await summary(site.admin) == GONE


async def test_nothing_changes_without_consent_or_for_a_bad_name(site, monkeypatch):
    before = await summary(site.admin)
    assert (await run(site, "red", "--dry-run")).exit_code == 0
    assert (await run(site, "red")).exit_code == 2
    for name in ("", "/", "*", "red/load"):
        assert (await run(site, name, "--yes")).exit_code == 2
    monkeypatch.setattr(_plan, "on_terminal", lambda: True)
    declined = await run(site, "red", stdin="n\n")
    assert "plan: delete job red/load" in declined.stderr
    assert declined.exit_code != 0
    assert await summary(site.admin) == before


async def test_a_role_granted_while_the_question_waits_is_kept(site, monkeypatch):
    def review(*_, **__):
        with Client(credentials=site.cluster.admin_file) as client:
            roles = ["operator:red", "viewer:*", "editor:blue"]
            client.apply_access(AccessPolicy([Principal("ann", roles)]))

    monkeypatch.setattr(_plan, "review", review)
    assert (await run(site, "red")).exit_code == 0
    assert (await summary(site.admin))["roles"]["ann"] == ["editor:blue", "viewer:*"]


async def test_jobs_can_be_kept(site):
    assert (await run(site, "red", "--keep-jobs", "--yes")).exit_code == 0
    assert await summary(site.admin) == GONE | {
        "jobs": {"blue/report": False, "red/load": True},
        "calendars": ["red/holidays"],
        "paused": ["red", "shared"],
    }


async def test_no_kept_job_starts_by_itself(site):
    await site.root.create("blue/feed")
    await site.root.create("red/follow", after=[{"job": "blue/feed"}])
    await site.admin.pause_job("red/follow", "broken", hold=False)
    await site.admin.pause_job("red/load", hold=True, until=datetime.now(UTC) + timedelta(hours=1))
    assert (await run(site, "red", "--keep-jobs", "--yes")).exit_code == 0
    kept = {job.name: (job.held, job.resume_time) async for job in site.admin.list_jobs("red")}
    assert kept == {"red/follow": (True, None), "red/load": (True, None)}
    assert (await site.admin.get_job("red/follow")).pause_note == "broken"
    assert "nothing is left" in (await run(site, "red", "--keep-jobs", "--yes")).stderr
