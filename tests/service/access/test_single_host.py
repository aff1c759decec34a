"""Which jobs are reported as depending on one host, and to whom."""

import asyncio
import json
import socket
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from tests.support.access import teams  # noqa: F401
from tests.support.api import DEADLINE_S, until
from tocsin import Client, Worker
from tocsin._transport import dev_folder
from tocsin.cli import cli
from tocsin.errors import Unavailable
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.service import _scans
from tocsin_node.service.warnings.single_host import SingleHosts

# ruff: noqa: F811

pytestmark = pytest.mark.slow

YEARLY = [{"cron": "0 0 29 2 *"}]


@pytest.fixture(autouse=True)
def always_scan(monkeypatch):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)
    monkeypatch.setattr(_scans, "WAIT_S", 60)


@pytest.fixture
async def work(teams):
    """Connects a worker to the shard of the first namespace that gets a job."""
    sessions = []

    async def connect(queue="red", **hello):
        sessions.append(await teams.root.work(queue, instance_id=f"i{len(sessions)}", **hello))
        return sessions[-1]

    yield connect
    for session in sessions:
        session.stream.cancel()


async def reported(user):
    groups = (await user.call("ListWarnings", kinds=["single_host"])).warnings
    return {each.subject: (each.job_count, list(each.jobs)) for each in groups}


async def host_of(user, job):
    return (await user.call("GetJob", name=job)).single_host


async def test_a_job_is_reported_while_its_workers_share_a_host(teams, work):
    user = await teams.user("viewer:red")
    await teams.root.create("red/a", schedules=YEARLY)
    assert (await host_of(user, "red/a"), await reported(user)) == ("", {})  # scaled to zero
    await work(machine="web1")
    await work(machine="container", host="web1")
    await work(machine="web2", handlers=["other"])
    await work("blue", machine="web2")
    assert await host_of(user, "red/a") == "web1"
    assert await reported(user) == {"web1": (1, ["red/a"])}

    second = await work(machine="web2")
    assert (await host_of(user, "red/a"), await reported(user)) == ("", {})
    await second.send(drain={})
    await until(lambda: any(each.draining for each in teams.server.group.dispatcher.sessions))
    assert await host_of(user, "red/a") == "web1"


async def test_nothing_is_reported_with_an_unknown_host_or_an_autoscaled_worker(teams, work):
    hellos = {
        "silent": {},
        "placeholder": {"machine": "localhost.localdomain"},
        "invalid": {"machine": "<b>web1\n"},
        "scaled": {"machine": "web1", "labels": {"autoscaled": "true"}},
    }
    for handler, hello in hellos.items():
        await teams.root.create(f"red/{handler}", handler=handler, schedules=YEARLY)
        await work(handlers=[handler], **hello)
    assert await reported(teams.root) == {}
    await teams.root.create("red/known", schedules=YEARLY)
    await work(machine="web1", handlers=[*hellos, "h"])
    assert await reported(teams.root) == {"web1": (1, ["red/known"])}


async def test_only_workers_with_the_features_of_a_job_count(teams, work):
    script = json.dumps({"command": "#!/bin/bash\ndate", "shebang": True}).encode()
    for name, fields in {
        "plain": {},
        "params": {"params": [{"name": "day", "default": "today"}]},
        "parts": {"parts": {"count": 2}},
        "listed": {"parts": {"names": ["_list"]}},
        "script": {"handler": "shell", "payload": script},
    }.items():
        await teams.root.create(f"red/{name}", schedules=YEARLY, **fields)
    for feature in "params", "fan-out", "listed-parts", "scripts":
        await work(machine=feature, features=[feature], handlers=["h", "shell"])
    assert await reported(teams.root) == {
        "params": (1, ["red/params"]),
        "fan-out": (1, ["red/parts"]),
        "listed-parts": (1, ["red/listed"]),
        "scripts": (1, ["red/script"]),
    }


async def test_only_jobs_that_expect_a_run_on_any_host_are_reported(teams, work, monkeypatch):
    await teams.root.create("red/cron", schedules=YEARLY)
    await teams.root.create("red/follower", after=[{"job": "red/cron"}])
    await teams.root.create("red/manual")
    await teams.root.create("red/everywhere", schedules=YEARLY, each_host={})
    await teams.root.create("red/paused", schedules=YEARLY)
    await teams.admin.pause_job("red/paused", hold=False)
    await work(machine="web1", features=["fan-out"])
    assert await reported(teams.root) == {"web1": (2, ["red/cron", "red/follower"])}
    monkeypatch.setattr(dev_folder, "CLUSTER_ID", teams.cluster.config.cluster_id)
    assert await reported(teams.root) == {}


async def test_each_caller_gets_one_group_with_the_jobs_that_it_may_see(teams, monkeypatch):
    for team, count in ("red", 7), ("blue", 2):
        for number in range(count):
            await teams.root.create(f"{team}/j{number}", schedules=YEARLY)
    red = [f"red/j{number}" for number in range(5)]
    monkeypatch.setattr(socket, "gethostname", lambda: "web1")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    worker = Worker(queues=["red", "blue"], credentials=teams.cluster.admin_file)
    worker.add_handler("h", lambda ctx: None)
    stop = asyncio.Event()
    serving = asyncio.create_task(worker.serve(stop=stop))
    try:
        async with asyncio.timeout(DEADLINE_S):
            while not all([await host_of(teams.root, job) for job in ("red/j0", "blue/j0")]):
                await asyncio.sleep(0.02)
        assert await reported(teams.root) == {"web1": (9, ["blue/j0", "blue/j1", *red[:3]])}
        assert await reported(await teams.user("viewer:red")) == {"web1": (7, red)}
        assert await reported(await teams.user("monitor")) == {"web1": (9, [])}
    finally:
        stop.set()
        await serving


async def test_a_scan_reads_the_workers_once_and_can_pause_at_every_job(teams, work):
    for number in range(20):
        await teams.root.create(f"red/j{number}", schedules=YEARLY)
    await work(machine="web1")
    group = teams.server.group
    serving = Mock(wraps=group.dispatcher.serving)
    diagnosis = Diagnosis(group.replica.state, 0, serving, lambda name: True)
    hosts = SingleHosts(group.replica, serving, diagnosis)
    pace = Mock(expired=lambda: True, pause=AsyncMock())
    found = [each async for each in hosts.find([list(group.replica.state.jobs)], pace)]
    assert (len(found), serving.call_count, pace.pause.await_count) == (20, 1, 20)


async def test_a_team_is_not_told_of_the_workers_of_a_queue_that_it_has_lost(teams, work):
    await teams.root.create("red/a", schedules=YEARLY)
    await work(machine="web1")
    assert await host_of(teams.root, "red/a") == "web1"
    await teams.policy("red", ["other"])
    assert await host_of(teams.root, "red/a") == ""


async def test_doctor_prints_one_note_and_still_succeeds(teams, work, tmp_path, monkeypatch):
    async def tocsin(line, file=tmp_path / "red.cred"):
        words = [*line.split(), f"--credentials={file}"]
        done = await asyncio.to_thread(CliRunner().invoke, cli, words, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return done.stdout

    for number in range(7):
        await teams.root.create(f"red/j{number}", schedules=YEARLY)
    await work(machine="web1")
    create = f"token create ann --role viewer:red --file {tmp_path}/red.cred"
    await tocsin(create, teams.cluster.admin_file)
    (line,) = (each for each in (await tocsin("doctor --team")).splitlines() if "web1" in each)
    assert line.split()[:3] == ["note", "redundancy", "web1:"]
    assert line.endswith("red/j4 and 2 more)")
    report = json.loads(await tocsin("doctor --team -o json"))
    assert [each["subject"] for each in report["notes"]] == ["web1"]
    assert {each["level"] for each in report["findings"]} == {"ok"}

    def list_warnings(client):
        raise Unavailable("still looking")

    monkeypatch.setattr(Client, "list_warnings", list_warnings)
    assert "warning  setup         cluster: still looking" in await tocsin("doctor --team")
