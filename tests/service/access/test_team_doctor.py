"""A team's `doctor`: its exit code, its cost beside other teams, and a check that fails."""

import asyncio
import gc
import json
import sys
from collections import Counter

import pytest
from click.testing import CliRunner

from tests.support.access import teams  # noqa: F401
from tocsin import After, Client, Cron, Job, Notify, RetryPolicy
from tocsin.cli import cli
from tocsin.errors import Unavailable
from tocsin_node.service import _scans
from tocsin_node.service.warnings import shebangs

# ruff: noqa: F811

pytestmark = pytest.mark.slow

# The read barrier, the clock, and the event loop's heap, which also has unrelated timers.
TIMING_DEPENDENT = {"_fresh", "now_ms", "elapsed_ms", "call_at"}
CALLS = {
    "problems": ("ListProblems", {}),
    "warnings": ("ListWarnings", {}),
    "list": ("ListUndone", {}),
    "queues": ("ListQueues", {}),
    "advice": ("ListJobs", {"filter": "queue=red"}),
    "snoozes": ("ListRuns", {"filter": "snoozed<2100-01-01 child=any"}),
}


@pytest.fixture(autouse=True)
def always_scan(monkeypatch):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)
    monkeypatch.setattr(_scans, "WAIT_S", 60)


@pytest.fixture
async def doctor(teams, tmp_path):
    def tocsin(*words):
        return CliRunner().invoke(cli, list(map(str, words)), catch_exceptions=False)

    file, admin = tmp_path / "red.cred", teams.cluster.admin_file
    create = (
        "token",
        "create",
        "ann",
        "--role",
        "viewer:red",
        "--file",
        file,
        "--credentials",
        admin,
    )
    created = await asyncio.to_thread(tocsin, *create)
    assert created.exit_code == 0, created.output

    async def run(*options):
        done = await asyncio.to_thread(tocsin, "doctor", "--credentials", file, "-ojson", *options)
        found = json.loads(done.stdout)["findings"]
        return done.exit_code, {each["check"]: each for each in found}

    return run


async def add_team(teams, name):
    """Gives a team a doubtful script, a waiting run, a failure, a pipeline and a subscription."""
    await teams.policy(name, [name])
    script = Job.json(command=f"[[ -e {name} ]]", shell="/bin/sh")
    jobs = {
        "script": {"handler": "shell", "payload": script},
        "yearly": {"handler": "absent", "schedules": [Cron("0 0 29 2 *")]},
        "failing": {"handler": "h", "retry_policy": RetryPolicy(max_attempts=1)},
        "next": {"handler": "absent", "after": [After(f"{name}/failing")]},
        "ops": {"handler": "absent", "notify": Notify()},
    }
    for job, fields in jobs.items():
        await teams.admin.apply_job(Job(name=f"{name}/{job}", queue=name, **fields))
    await teams.admin.trigger_many([f"{name}/script", f"{name}/failing"])
    session = await teams.root.work(name, instance_id=name)
    await session.report(items=[{"lease": await session.lease(), "error": {"kind": "broken"}}])
    session.stream.cancel()
    while await teams.admin.list_workers(queue=name):
        await asyncio.sleep(0.01)


async def work_of(user):
    """Counts the function calls that the node makes for each check."""
    counts = Counter()

    def count(frame, event, _):
        while frame and frame.f_code.co_name not in (method, "compute"):
            if frame.f_code.co_name in TIMING_DEPENDENT:
                return
            frame = frame.f_back
        counts[check] += frame is not None and event in ("call", "c_call")

    for check, (method, fields) in CALLS.items():  # noqa: B007 - `count` reads them
        await user.call(method, **fields)
        was_collecting = gc.isenabled()
        gc.disable()  # A collection calls finalizers and callbacks, which would be counted.
        sys.setprofile(count)
        try:
            await user.call(method, **fields)
        finally:
            sys.setprofile(None)
            if was_collecting:
                gc.enable()
    return counts


async def test_each_check_costs_the_same_beside_ten_times_as_many_jobs(teams, monkeypatch):
    monkeypatch.setattr("tocsin_node.runtime.slicing.TimeSlice.expired", lambda _: False)
    user = await teams.user("viewer:red")
    for name in "red", "a", "b", "z":
        await add_team(teams, name)
    before = await work_of(user)
    for number in range(27):
        await add_team(teams, f"{'az'[number % 2]}{number}")
    assert all(before.values())
    assert await work_of(user) == before


async def test_a_team_gets_the_same_findings_beside_other_teams(teams):
    async def findings():
        answers = [await user.call(method, **fields) for method, fields in CALLS.values()]
        for group in answers[0].groups:  # Examples are in no defined order.
            group.jobs.sort()
            group.problem.runs.sort()
        for each in answers[:2]:
            each.ClearField("scan_time")
        return answers

    user = await teams.user("viewer:red")
    await add_team(teams, "red")
    await teams.admin.pause_queue("red")
    alone = await findings()
    for name in "re", "red-2", "reds":
        await add_team(teams, name)
    assert await findings() == alone


async def test_a_script_is_examined_once(teams, monkeypatch):
    await add_team(teams, "red")
    first = await teams.admin.list_warnings(kinds=shebangs.KINDS)
    assert [warning.kind for warning in first] == ["bash_syntax"]
    with monkeypatch.context() as patch:
        patch.delattr(shebangs, "mistakes")
        assert await teams.admin.list_warnings("red", kinds=shebangs.KINDS) == first
    await teams.admin.update_job("red/script", payload=Job.json(command="true"))
    assert await teams.admin.list_warnings(kinds=shebangs.KINDS) == []


async def test_the_team_option_judges_only_the_teams_work(teams, doctor):
    await add_team(teams, "blue")
    code, found = await doctor()
    assert code == 8
    assert "--team" in found["api"]["fix"]
    assert (await doctor("--team"))[0] == 0
    await add_team(teams, "red")
    code, found = await doctor("--team")
    assert (code, found["queues"]["level"]) == (8, "failed")
    assert found["undone"]["subject"] == "red/failing"


@pytest.mark.parametrize(("options", "level"), [((), "warning"), (("--team",), "skipped")])
async def test_a_slow_check_fails_alone(teams, doctor, monkeypatch, options, level):
    def list_problems(client):
        raise Unavailable("still looking")

    monkeypatch.setattr(Client, "list_problems", list_problems)
    await add_team(teams, "red")
    _, found = await doctor(*options)
    assert {"queues", "scripts"} <= found.keys()
    assert found["jobs"]["level"] == level
    assert "release" not in found["jobs"]["fix"]
