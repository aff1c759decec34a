"""The Django example goes through a rolling deploy on three nodes, while delayed calls wait.

The calls are due in an hour and are started by hand, so no step races with their time.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from tocsin import Client, RunState
from tocsin_node.verify.scratch import Scratch

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "django_shop"
WITHIN = 120

RECORD = """

def record(ctx, **details):
    import json, os

    with open(os.environ["CALLS"], "a") as file:
        file.write(json.dumps({"run": ctx.run, **details}) + "\\n")
"""
OLD = """

@worker.job(overlap="allow")
def remind(ctx, order_id: int):
    record(ctx, order_id=order_id)


@worker.job(overlap="allow")
def ship(ctx, order_id: int):
    record(ctx, order_id=order_id)


@worker.job
def purge(ctx, order_id: int):
    record(ctx, order_id=order_id)
"""
NEW = OLD.replace("def remind(", "def send_reminder(").replace(
    "def ship(ctx, order_id: int)", 'def ship(ctx, order_id: int, carrier: str = "post")'
)
KEEP = 'name="remind"'
TRIGGER = """
from shop import jobs
for job in jobs.{}, jobs.ship, jobs.purge:
    for order_id in {}:
        job.using(delay="1h", request_id=f"{{job.name[8:]}}-{{order_id}}").trigger(order_id)
"""


class Release:
    """A copy of the example with more jobs."""

    def __init__(self, folder, config, jobs):
        self._folder = shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns("*.pyc"))
        self._environment = {
            **{name: value for name, value in os.environ.items() if name != "PGDATABASE"},
            "TOCSIN_ENDPOINTS": str(config),
            "CALLS": str(folder.parent / "calls"),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        self.declare(jobs)

    def declare(self, jobs):
        example = (EXAMPLE / "shop" / "jobs.py").read_text()
        (self._folder / "shop" / "jobs.py").write_text(example + RECORD + jobs)

    def manage(self, *arguments, code=0):
        done = subprocess.run(
            [sys.executable, "manage.py", *arguments],
            cwd=self._folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=WITHIN,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    @contextlib.contextmanager
    def worker(self, client):
        name = self._folder.name
        command = [sys.executable, "manage.py", "tocsin_worker", f"--id={name}"]
        with subprocess.Popen(command, cwd=self._folder, env=self._environment) as process:
            try:
                deadline = time.monotonic() + WITHIN
                while name not in [each.worker_id for each in client.list_workers()]:
                    assert process.poll() is None
                    assert time.monotonic() < deadline
                    time.sleep(0.1)
                yield
                process.terminate()
                assert process.wait(WITHIN) == 0
            finally:
                process.kill()


@pytest.fixture
def scratch(tmp_path):
    scratch = Scratch(tmp_path / "cluster", ("n1", "n2", "n3"), "")
    try:
        for node_id in scratch.node_ids:
            scratch.start_node(node_id)
        yield scratch
    finally:
        scratch.stop()


def run_name(job, order_id):
    return f"default/{job}/manual-{job}-{order_id}"


def start(client, *order_ids):
    """Makes the calls for these orders due, and returns those that are not held once they end."""
    names = [run_name(job, each) for job in ("remind", "ship") for each in order_ids]
    for name in (*names, *(run_name("purge", each) for each in order_ids if each != 4)):
        client.reschedule_run(name, delay=0)
    return client.wait_for_runs([*map(client.get_run, names)], WITHIN, check=True)


def test_a_rolling_deploy_loses_doubles_and_resumes_nothing(tmp_path, scratch):
    old = Release(tmp_path / "old", scratch.config, OLD)
    new = Release(tmp_path / "new", scratch.config, NEW)
    with Client(scratch.config, timeout=WITHIN) as client, contextlib.ExitStack() as old_worker:
        list(client.list_jobs())  # there is a leader
        old.manage("migrate")
        shutil.copy(tmp_path / "old" / "shop.db", tmp_path / "new")
        old.manage("tocsin_sync")
        old.manage("shell", "-c", TRIGGER.format("remind", (1, 2, 3)))
        client.pause_job("purge", "legal hold", hold=True)
        old_worker.enter_context(old.worker(client))

        refusal = new.manage("tocsin_sync", code=1)
        assert KEEP in refusal
        assert "with 3 future timers" in refusal
        renamed = "def send_reminder("
        new.declare(NEW.replace(f'"allow")\n{renamed}', f'"allow", {KEEP})\n{renamed}'))
        changed, _, _, rest = new.manage("tocsin_sync").split("\n", 3)
        assert changed == "~ default/ship"  # Its function has a new parameter.
        assert rest == (
            "warning: default/purge: it will not run: "
            "it is paused (legal hold); "
            "when it should run again: tocsin job resume default/purge\n"
            "shop: 1 updated, 6 unchanged\n"  # including the relay of the outbox
        )
        new.manage("shell", "-c", TRIGGER.format("send_reminder", (4,)))

        assert {run.attempts[-1].worker_id for run in start(client, 1)} == {"old"}
        with new.worker(client):
            start(client, 2, 4)
            old_worker.close()
            assert {run.attempts[-1].worker_id for run in start(client, 3)} == {"new"}
            purge = client.get_job("purge")
            assert (purge.held, purge.pause_note) == (True, "legal hold")
            assert {run.state for run in client.list_runs(purge.name)} == {RunState.PENDING}

    calls = map(json.loads, (tmp_path / "calls").read_text().splitlines())
    assert Counter((each["run"], each["order_id"]) for each in calls) == Counter(
        (run_name(job, each), each) for job in ("remind", "ship") for each in (1, 2, 3, 4)
    )
