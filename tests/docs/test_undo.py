"""Follows "Undo a bad deploy" on a secured node, as a team, and judges by what the jobs wrote."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.docs.pages import block
from tests.docs.reader import _execute, run
from tests.support.cluster import running
from tests.support.waiting import until
from tocsin import Client


def for_shop(command):
    """A command of the guide, for this test's team."""
    return command.strip().replace(" pay", " shop").replace("billing:", "shop:")


STOP = for_shop(block("guide/deploying.md", "namespace pause"))
RESUME = for_shop(block("guide/deploying.md", "namespace resume"))
SYNC = "tocsin job sync shop:worker"
APPLY = block("reference/deploys.md", "--prune").strip()
PLAN, RECONCILE = block("reference/deploys.md", "reconcile shop/ --dry-run").splitlines()
AUDIT = block("reference/deploys.md", "job audit").strip()
FILL, REPAIR = block("reference/deploys.md", "--gap --yes").splitlines()
SECOND = timedelta(seconds=1)
GOOD = {"report": "good", "remind": "good", "backup": "good"}
BAD = {"report": "bad", "remind": "bad", "purge": "bad"}

JOB_FILE = """
job: shop/{name}
queue: shop
{schedule}
cwd: {folder}
params: {{who: {{default: nobody}}}}
command: >-
  echo {name} {version} $TOCSIN_PARAM_WHO $TOCSIN_IDEMPOTENCY_KEY
  $TOCSIN_COVERS_FROM $TOCSIN_COVERS_TO >> calls
"""
APPLICATION = """
from tocsin import Context, Worker

worker = Worker(app="shop", namespace="shop", queue="shop")

def note(ctx, *words):
    times = [each.isoformat() for each in (ctx.covers_from, ctx.covers_to) if each]
    with open("calls", "a") as calls:
        calls.write(" ".join([*words, ctx.idempotency_key, *times]) + "\\n")
"""
FUNCTION = """
@worker.job(args={{"version": "{version}"}}, {schedule})
def {name}(ctx: Context, version: str, who: str = "nobody"):
    note(ctx, "{name}", version, who)
"""


class Call(NamedTuple):
    job: str
    version: str
    who: str
    key: str
    first: str = ""
    last: str = ""


class Files:
    deploy = APPLY
    worker = "tocsin worker shell --queue shop"
    input_name = "params"

    def write(self, jobs):
        documents = []
        for name, version in jobs.items():
            schedule = "" if name == "remind" else "cron: '* * * * * *'"
            schedule += "\nlatest_only: false" * (name in ("backup", "purge"))
            fields = {"name": name, "version": version, "schedule": schedule}
            documents.append(JOB_FILE.format(folder=Path.cwd(), **fields))
        Path("jobs").mkdir(exist_ok=True)
        Path("jobs/all.yaml").write_text("---".join(documents))


class Application:
    deploy = f"env {SYNC}"  # in a new process, which imports the code again
    worker = "tocsin worker run shop:worker"
    input_name = "args"

    def write(self, jobs):
        code = APPLICATION
        for name, version in jobs.items():
            schedule = "" if name == "remind" else "cron='* * * * * *'"
            schedule += ", latest_only=False" * (name in ("backup", "purge"))
            code += FUNCTION.format(name=name, version=version, schedule=schedule)
        Path("shop.py").write_text(code)


def calls(job=None):
    found = [Call(*line.split()) for line in Path("calls").read_text().splitlines()]
    return [each for each in found if job in (None, each.job)]


def seconds(first, last):
    return [first + SECOND * number for number in range((last - first) // SECOND + 1)]


def done_times(job):
    periods = (map(datetime.fromisoformat, (each.first, each.last)) for each in calls(job))
    return sorted(time for period in periods for time in seconds(*period))


def printed(command, code=0):
    actual, output, errors = _execute(command)
    assert actual == code, f"{command}\n{output}{errors}"
    return output + errors


@pytest.fixture
def stack(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("TOCSIN_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    (folder := tmp_path / "cluster").mkdir()
    Path("calls").touch()
    with running(folder, 1, secured=True) as cluster, ExitStack() as stack:
        run(f"tocsin access onboard shop --credentials {cluster.scratch.credentials}")
        monkeypatch.setenv("TOCSIN_CREDENTIALS", "shop-editor.cred")
        yield stack


@pytest.mark.parametrize("source", [Files(), Application()], ids=["files", "sync"])
def test_a_team_undoes_a_deploy_that_adds_changes_and_removes_a_job(stack, source):
    def start_worker():
        command = shlex.split(f"{source.worker} --credentials shop-worker.cred")
        process = stack.enter_context(subprocess.Popen(command))
        stack.callback(process.kill)
        return process

    def restart(worker):
        worker.terminate()
        worker.wait()
        return start_worker()

    def timer(job, who):
        given = {source.input_name: {"who": who}}
        return client.trigger(f"shop/{job}", delay="1h", key=who, **given)

    def has_deleted_backup():  # A deploy only pauses a job that is busy.
        _execute(f"{source.deploy} --force")  # purge has its schedule
        return "shop/backup" not in [job.name for job in client.list_jobs("shop")]

    client = stack.enter_context(Client())
    source.write(GOOD)
    run(source.deploy)
    worker = start_worker()
    until(lambda: calls("backup") and calls("report"), "the good jobs to run")
    timers = [timer("remind", "ann")]
    source.write(BAD)
    until(has_deleted_backup, "the bad deploy")
    worker = restart(worker)
    timers.append(timer("remind", "bob"))
    orphan = timer("purge", "eve")
    until(lambda: calls("purge"), "the bad job to run")

    run(STOP)
    until(lambda: not list(client.list_runs("shop", "state=LEASED")), "attempts to end")
    stopped = len(calls())
    for each in (*timers, orphan):
        client.reschedule_run(each.name, delay=0)
    until(lambda: client.get_job("shop/purge").active_run_count > 1, "a run of the bad job")
    source.write(GOOD)
    rollback = printed(source.deploy)
    restart(worker)
    assert "to cancel them" not in rollback, "purge may be backup under another name"
    assert re.search("shop/backup: it was deleted.* created shop/purge", rollback)
    assert "tocsin job repair" not in rollback, "it would not return during the pause"
    assert "job delete" not in rollback, "it would drop a timer and erase the history"
    assert "may be a renamed one" in run(PLAN)
    reconciled = run(RECONCILE)
    assert orphan.name in reconciled
    assert re.findall("warning: (.*?),", printed(RESUME)) == ["shop/purge: stays paused"]
    assert "created shop/purge" in printed(AUDIT)
    run(FILL)
    end = datetime.now(UTC)
    assert "a deploy has removed the job" in printed(REPAIR, 10)
    assert "never ran" not in printed(AUDIT)

    until(lambda: len(calls("remind")) == len(timers), "the timers")
    assert {each.version for each in calls()[stopped:]} == {"good"}
    expected = {(each.key, each.idempotency_key) for each in timers}
    assert {(each.who, each.key) for each in calls("remind")} == expected
    for job in "backup", "report":
        until(lambda job=job: done_times(job)[-1] > end, f"{job} to catch up")
        done = [time for time in done_times(job) if time <= end]
        assert done == seconds(done[0], end), f"{job} lost or repeated a time"
    assert client.get_run(orphan.name).state == "PENDING"
    run(re.search("tocsin job dismiss .*", reconciled)[0])
    run(source.deploy)
    assert {job.name for job in client.list_jobs("shop")} == {f"shop/{name}" for name in GOOD}
