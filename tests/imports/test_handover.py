"""The stop script on a simulated clock, and what the check reports after an operator's mistakes."""

import asyncio
import json
import os
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.support.cron_jobs import cron_job, manifest
from tocsin import Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster

FOLDER = Path("imported/.handover/kubernetes")
IMPORT = "import kubernetes all.json --force --start"
START, LAST = "2090-01-01T03:00:30Z", "2090-01-01T03:00:00Z"
PROGRAMS = {
    "date": 'read -r now <clock; echo "$now"',
    "sleep": 'read -r now <clock; echo "$((now + 10 * $1))" >clock',
    "tocsin": 'echo "$*" >asked; cat unready; exit "${CHECK:-0}"',
    "kubectl": f"""read -r now <clock
case "$*" in
  *-o=json) cat live ;;
  *jsonpath*) [ "$now" -lt "$STARTED" ] || echo {LAST} ;;
  *) echo "$5 $now" >>stopped ;;
esac""",
}
ZERO = int(datetime.fromisoformat(LAST).timestamp())


@pytest.fixture(autouse=True)
def programs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("bin").mkdir()
    for name, text in PROGRAMS.items():
        Path("bin", name).write_text(f"#!/bin/sh\n{text}\n")
        Path("bin", name).chmod(0o755)
    Path("clock").write_text("0\n")
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")


def write(name, *items):
    Path(name).write_text(manifest(*items))


def stop(*arguments, begin=-28, started=0, unready="", check=0):
    """The exit code, when each CronJob was suspended, and the errors. Times count from LAST."""
    jobs = cron_job("daily"), cron_job("often", schedule="* * * * *")
    write("all.json", *jobs)
    assert CliRunner().invoke(cli, f"{IMPORT} {START}").exit_code == 0
    for name, text in {"clock": f"{ZERO + begin}\n", "stopped": "", "unready": unready}.items():
        Path(name).write_text(text)
    done = subprocess.run(
        ["sh", FOLDER / "stop.sh", *arguments],
        env={**os.environ, "STARTED": str(ZERO + started), "CHECK": str(check)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    lines = map(str.split, Path("stopped").read_text().splitlines())
    return done.returncode, {name: int(time) - ZERO for name, time in lines}, done.stderr


@pytest.mark.slow
def test_the_script_waits_for_each_last_run():
    assert stop() == (0, {"often": 2, "daily": 2}, "waiting until 2090-01-01T03:00:02Z\n")
    assert stop(started=20)[:2] == (0, {"often": 22, "daily": 22})
    assert stop("--now") == (0, {"often": -28, "daily": -28}, "")


def test_the_script_does_not_wait_past_a_deadline():
    code, stopped, errors = stop(started=999)
    assert (code, stopped) == (1, {"often": 32, "daily": 122})
    assert errors.count(f"the run for {LAST} has not started") == 2


def test_the_script_reports_a_missed_deadline():
    code, stopped, errors = stop(begin=60)
    assert (code, stopped) == (1, {"often": 60, "daily": 60})
    assert [line.split(":")[0] for line in errors.splitlines()] == ["default/often"]


def test_the_script_stops_no_job_that_tocsin_would_not_run():
    code, stopped, errors = stop("--now", "-c", "my.yaml", unready="default/often\n", check=9)
    assert (code, list(stopped)) == (1, ["daily"])
    assert errors.startswith("default/often: not stopped")
    assert Path("asked").read_text() == f"import check --applied -c my.yaml -o name -- {FOLDER}\n"
    assert stop(check=3)[:2] == (1, {})
    assert stop("--force", check=3)[:2] == (0, {"often": 2, "daily": 2})


class Operator:
    def __init__(self, cluster):
        self.settings = lambda: Settings(open_client=lambda _: cluster.sync_client())

    async def run(self, command):
        done = await asyncio.to_thread(CliRunner().invoke, cli, command, obj=self.settings())
        assert done.exit_code in (0, 9), done.output
        return done

    async def check(self, options="", **status):
        item = cron_job(suspend=True) | {"status": status}
        write("live", item)
        done = await self.run(f"import check -o json {options}")
        (row,) = json.loads(done.stdout)["jobs"]
        assert done.exit_code == (0 if row["result"] == "ok" else 9)
        return f"{row['result']}: {row['old']}; {row['tocsin']}"


@pytest.fixture
async def operator():
    async with Cluster.embedded() as cluster:
        worker = Worker(queues=["kubernetes.shop"])
        worker.add_handler("kubernetes", lambda context, **_: None)
        await cluster.serve(worker)
        write("all.json", cron_job())
        yield Operator(cluster)


@pytest.mark.parametrize("schedule", ["0 3 * * *", "@every 1h"])
async def test_the_check_reports_a_job_that_was_stopped_too_early(operator, schedule):
    write("all.json", cron_job(schedule=schedule))
    await operator.run(f"{IMPORT} {START}")
    await operator.run("job apply -f imported")
    assert (await operator.check()).startswith("neither: suspended, too early for the times up to")


async def test_the_check_reports_a_last_time_that_passed_without_a_run(operator):
    await operator.run(f"{IMPORT} {START}")
    await operator.run("job apply -f imported")
    plan = FOLDER / "plan.json"
    plan.write_text(plan.read_text().replace("2090-01-01T03:00:0", "2020-01-01T03:00:0"))
    for status in ({}, {"lastScheduleTime": "2019-12-31T03:00:00Z"}):
        assert (await operator.check(**status)).startswith("neither: suspended, too early")
    assert (await operator.check(lastScheduleTime="2020-01-01T03:00:00Z")).startswith("ok")


async def test_the_check_reports_jobs_that_are_not_applied_as_imported(operator):
    await operator.run(f"{IMPORT} 2091-01-01T00:00Z")
    assert await operator.check("--applied") == "old: not checked; not applied"
    await operator.run("job apply -f imported")
    await operator.run(f"{IMPORT} {START}")
    assert "old: not checked; it starts only at 2091" in await operator.check("--applied")
    await operator.run("job apply -f imported")
    assert (await operator.check("--applied")).startswith("ok")
    await operator.run("import pause default/tidy")
    assert await operator.check("--applied") == "old: not checked; paused"


async def test_going_back_leaves_another_job_of_the_same_name_alone(operator):
    await operator.run("job create tidy --cron @daily --command true")
    before = datetime.now(UTC).replace(microsecond=0)
    done = await operator.run("import pause --exact default/tidy")
    assert datetime.fromisoformat(done.stdout.split()[1]) >= before
    assert "default/tidy was not imported" in done.stderr
    shown = json.loads((await operator.run("job get tidy -o json")).stdout)
    assert (shown["name"], shown.get("paused", False)) == ("default/tidy", False)
