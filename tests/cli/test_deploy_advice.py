"""A team runs the commands that deploys, onboarding and stalls print. Its handlers then run."""

import asyncio
import itertools
import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support import advice
from tests.support.advice import advised
from tests.support.cluster import PATIENCE_S
from tests.support.waiting import until
from tocsin import Client, Snooze, Worker
from tocsin._transport import credentials
from tocsin._transport.addresses import split_address
from tocsin.diagnostics import Advice
from tocsin.errors import SyncError

NUMBERS = itertools.count()

node, onboard = advice.node, advice.onboard


class Team:
    """Its handler records each job and version, and fails or snoozes for those versions."""

    def __init__(self, site):
        self.site, self.name, self.tocsin = site, site.team, site.tocsin
        self.calls = []

    def work(self, ctx, version=""):
        self.calls.append((ctx.job.partition("/")[2], version))
        if version == "fails":
            raise RuntimeError("broken")
        if version == "snoozes":
            raise Snooze(600)

    def deploy(self, job="a", version="", code=0, options="", **keys):
        work = {} if "command" in keys else {"handler": "work", "args": {"version": version}}
        document = {"job": f"{self.name}/{job}", "queue": self.name, **work, **keys}
        return self.tocsin(f"job apply -f - {options}", code, stdin=json.dumps(document)).stderr

    def trigger(self, job="a", options="", code=0):
        return self.tocsin(f"job trigger {self.name}/{job} -o name {options}", code).stdout.strip()

    def follow(self, text, start=""):
        """Runs the first advised command, as the team unless the text names an admin."""
        command = advised(text, start)
        who = "admin" if f"ask an admin to run: {command}" in text else "editor"
        for step in command.split(" && "):
            self.tocsin(step, who=who)

    def fix_of(self, kind, job="a"):
        def fixes():
            problems = self.site.json(f"job get {self.name}/{job}").get("problems", [])
            return [str(Advice(**each["advice"])) for each in problems if each["cause"] == kind]

        return until(fixes)[0]

    def waits_to_retry(self, run):
        until(lambda: self.calls and "LEASED" not in self.site.json(f"run get {run}")["state"])

    def runs(self, job="a", version=""):
        until(lambda: (job, version) in self.calls)


@pytest.fixture
def team(onboard):
    team = Team(onboard(f"team-{next(NUMBERS)}"))
    worker = Worker(queues=[team.name], credentials=team.site.credential("worker"))
    worker.add_handler("work", team.work)
    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(worker.run)
        try:
            until(lambda: team.tocsin("worker list -o name").stdout)
            yield team
        finally:
            worker.drain()
            serving.result(PATIENCE_S)


def from_now(seconds):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat(timespec="seconds")


# Deploys


def test_a_switch_that_has_no_effect(team):
    team.deploy(fixed_delay="1h", paused=True)
    team.follow(team.deploy(fixed_delay="1h", paused=False))
    team.runs()
    team.follow(team.deploy(fixed_delay="1h", paused=True, code=1))
    assert team.site.json(f"job get {team.name}/a")["paused"]
    team.deploy(fixed_delay="1h", paused=True, options="--fail-on-warning")


def test_a_first_time_that_has_just_passed(team):
    team.follow(team.deploy(every="1h", start=from_now(-2)))
    team.runs()


def test_a_first_run_without_its_input(team):
    team.deploy(every="24h", start=from_now(-3600))
    printed = team.deploy("b", every="24h", start=from_now(3600), needs=["a"])
    assert "give it a later start" in printed
    team.follow(printed, "job backfill")
    team.runs()
    assert "warning" not in team.deploy("c", "c", every="24h", start=from_now(3600), needs=["a"])


@pytest.mark.parametrize("version", ["fails", "snoozes"])
def test_an_edit_needs_no_advice_for_a_run_that_has_started(team, version):
    team.deploy(version=version, retry_initial="1h", retry_max="1h")
    run = team.trigger()
    team.waits_to_retry(run)
    assert "warning" not in team.deploy(version="new", max_attempts=1)
    team.tocsin(f"run reschedule {run} --now")
    team.runs(version="new")


def test_an_edit_needs_no_advice_for_a_run_without_a_worker(team):
    team.deploy(handler="gone")
    team.trigger()
    team.fix_of("no_worker")
    assert "warning" not in team.deploy()
    team.runs()


def test_a_job_that_a_prune_keeps(team):
    team.deploy("old")
    team.trigger("old", "--delay 1h")
    team.tocsin(f"job pause --schedule-only {team.name}/old")
    printed = team.deploy(options=f"--prune --namespace {team.name} --yes")
    team.follow(printed.replace("--cancel-running", "--cancel-running --yes"), "job delete")
    assert team.tocsin("job list -o name").stdout.split() == [f"{team.name}/a"]


def test_a_job_that_a_sync_does_not_own(team):
    team.deploy()
    worker = Worker(app=team.name, namespace=team.name, queue=team.name)
    worker.job("a", handler="own")(lambda: None)
    with Client(credentials=team.site.credential("editor")) as client:
        with pytest.raises(SyncError) as refused:
            worker.sync(client)
        team.follow(str(refused.value).replace("`", ""))
        assert worker.sync(client).updated == (f"{team.name}/a",)


# Rollbacks and pauses


def test_a_timer_of_a_job_that_a_rollback_removed(team):
    prune = f"--prune --namespace {team.name} --yes"
    team.deploy("old", cron="@yearly")
    team.trigger("old", "--delay 1h")
    team.tocsin(f"namespace pause {team.name}")
    team.deploy(options=prune)
    listed = team.tocsin(f"job list {team.name}/ --undone").stderr
    team.tocsin(listed.rpartition(" with tocsin ")[2])
    team.deploy(options=prune)
    assert team.tocsin("job list -o name").stdout.split() == [f"{team.name}/a"]


def test_a_resume_after_a_rollback_needs_no_advice(team):
    team.deploy(version="old")
    run = team.trigger(options="--delay 1h")
    team.tocsin(f"namespace pause {team.name}")
    team.deploy(version="new")
    assert "warning" not in team.tocsin(f"namespace resume {team.name}").stderr
    team.tocsin(f"run reschedule {run} --now")
    team.runs(version="new")


def test_a_pause_that_holds_a_timer(team):
    team.deploy()
    run = team.trigger(options="--delay 1h")
    team.tocsin(f"job pause {team.name}/a")
    team.tocsin(f"run reschedule {run} --now")
    fix = team.fix_of("held")
    assert not team.calls
    team.follow(fix)
    team.runs()


def test_a_namespace_given_to_job_pause_and_resume(team):
    team.deploy()
    team.follow(team.tocsin(f"job pause {team.name}/", 2).stderr, "namespace")
    team.trigger()
    team.fix_of("namespace_paused")
    assert not team.calls
    team.follow(team.tocsin(f"job resume {team.name}/", 2).stderr, "namespace")
    team.runs()


# Onboarding


def test_a_queue_that_is_not_granted(team):
    refused = team.deploy(queue="reports", code=6)
    granted = re.search(r"queue: (\S+) in a job file", refused)[1]
    assert f'TOCSIN["queue"] = "{granted}" in Django' in refused
    team.deploy(queue=granted, fixed_delay="1h")
    team.runs()
    team.follow(refused, "access grant")
    team.deploy(queue="reports")


@pytest.mark.parametrize("adviser", ["grant", "worker"])
def test_a_second_queue_gets_a_worker(team, adviser):
    queue = f"hooks-of-{team.name}"
    refused = team.deploy(queue=queue, command="true", code=6)
    printed = team.tocsin(advised(refused, "access grant"), who="admin").stderr
    command = advised(team.deploy(queue=queue, command="true"), "worker")
    if adviser == "worker":
        printed = subprocess.run(
            [
                sys.executable,
                "-m",
                *command.split(),
                "--credentials",
                team.site.credential("worker"),
            ],
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        ).stderr
    granted = team.tocsin(advised(printed, "access grant"), who="admin").stderr
    assert f"--queue {queue} --queue {team.name}" in granted
    team.site.start(command)
    team.trigger(options="--wait --wait-timeout 50s")
    team.deploy("b", fixed_delay="1h")
    team.runs("b")


def test_a_grant_creates_no_principal(team):
    grant = f"access grant {team.name} --worker nobody"
    assert "needs --queue" in team.tocsin(f"{grant} --max-jobs 9", 2, who="admin").stderr
    assert "no principal nobody" in team.tocsin(f"{grant} --queue q", 2, who="admin").stderr


def test_a_namespace_that_is_named_like_a_job_is_not_that_job(team):
    team.deploy(fixed_delay="1h")
    for line in ("job list a/", "run list a/", "run cancel --job a/ --filter '*' --yes"):
        team.tocsin(line, 6)


def test_a_job_without_times_is_not_called_latest_only(team):
    team.deploy()
    team.deploy("b", every="1h")
    assert "latest only" not in team.tocsin("job get a").stdout
    assert "latest only" in team.tocsin("job get b").stdout


def test_the_first_worker_of_a_team(team):
    printed = team.deploy(command="true")
    assert "with a worker's credential: tocsin worker" in printed
    team.site.start(advised(printed, "worker"))
    team.trigger(options="--wait --wait-timeout 50s")


def test_the_options_that_a_refused_worker_names(team, tmp_path):
    credential = tmp_path / "cred"
    roles = f"--role worker:{team.name} --role worker:unused"  # With one, it would not be refused.
    team.site.tocsin(f"token create {team.name}-both {roles} --file {credential}", who="admin")
    command = "tocsin worker all http notify --allow-commands"
    refused = subprocess.run(
        [sys.executable, "-m", *command.split(), "--credentials", credential],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert refused.returncode == 6
    assert "--notify-queue" in refused.stderr
    team.site.start(command + re.search(r"its roles allow( --queue [\w-]+)", refused.stderr)[1])
    team.tocsin(f"notification create {team.name}/ops -- true")
    team.tocsin(f"notification test {team.name}/ops --wait-timeout 50s")


def test_a_credential_for_the_shared_queue_keeps_that_default(team, tmp_path):
    path = tmp_path / "both.cred"
    roles = f"--role worker:{team.name} --role worker:notifications"
    issued = team.tocsin(f"token create both {roles} --file {path}", who="admin")
    assert "only on this machine" not in issued.stderr
    team.site.start(f"tocsin worker all notify --queue {team.name} --credentials {path}")
    with Client(credentials=team.site.admin) as admin:
        until(lambda: admin.list_workers(queue="notifications"))


async def test_onboarding_through_a_forwarded_port(team, tmp_path, monkeypatch):
    (address,) = credentials.read(Path(team.site.admin)).endpoints.values()

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
        writer.close()

    async def forward(reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*split_address(address))
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    def accept(reader, writer):
        tasks.create_task(forward(reader, writer))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    async with server, asyncio.TaskGroup() as tasks:
        port = server.sockets[0].getsockname()[1]
        command = f"access onboard far --dir {tmp_path} -e 127.0.0.1:{port}"
        printed = (await asyncio.to_thread(team.tocsin, command, who="admin")).stderr
    assert f"name only 127.0.0.1:{port}" in printed
    monkeypatch.setenv(*re.search(r"export (\w+)=(\S+)", printed).groups())
    with Client(credentials=tmp_path / "far-worker.cred") as client:
        assert client.whoami().principal.name == "far-worker"


# Blocked jobs


@pytest.mark.parametrize("source", ["job", "doctor"])
@pytest.mark.parametrize(
    ("kind", "pause", "who"),
    [
        ("queue_paused", "queue pause {}", "admin"),
        ("namespace_paused", "namespace pause {}", "admin"),
        ("namespace_paused", "namespace pause {} --team", "editor"),
    ],
)
def test_a_paused_queue_or_namespace(team, kind, pause, who, source):
    team.deploy()
    team.tocsin(pause.format(team.name), who=who)
    team.trigger()
    if source == "job":
        team.follow(team.fix_of(kind))
    else:
        team.follow("\n".join(each["fix"] for each in team.site.findings("blocked")))
    team.runs()


def test_a_held_run(team):
    team.deploy(at=from_now(-5), paused=True)
    team.follow(team.fix_of("held"))
    team.runs()


def test_a_job_that_its_failures_paused(team):
    team.deploy(version="fails", fixed_delay="1s", max_attempts=1, pause_after_failures=1)
    fix = team.fix_of("auto_paused")
    assert advised(fix, "") in team.deploy(version="new", fixed_delay="1s")
    team.follow(fix)
    team.runs(version="new")


def test_a_failed_input(team):
    at = from_now(-5)
    team.deploy(version="fails", at=at, max_attempts=1)
    team.deploy("b", at=at, needs=["a"])
    fix = team.fix_of("needs_unmet", "b")
    team.deploy(at=at)
    team.follow(fix)
    team.runs("b")


def test_a_paused_input(team):
    at = from_now(-5)
    team.deploy(at=at, paused=True)
    team.deploy("b", at=at, needs=["a"])
    team.follow(team.fix_of("needs_unmet", "b"))
    team.runs("b")
