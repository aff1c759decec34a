"""The Django example on a real PostgreSQL server and a real node, from first deploy to redeploy."""

import contextlib
import functools
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psycopg
import pytest

from tests.support import waiting
from tests.support.postgres import running_postgres
from tocsin import Client, RunState
from tocsin_node.verify.scratch import Scratch

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "django_shop"
WITHIN = 90
RUNS = 18
SCHEDULED = "count_orders", "count_unconfirmed", "shop-outbox"

EXTRA_JOBS = """

@worker.job(max_attempts=1)
def backend() -> int:
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("select pg_backend_pid()")
        return cursor.fetchone()[0]


@worker.job(max_attempts=1)
async def backend_async() -> int:
    from asgiref.sync import sync_to_async

    return await sync_to_async(backend)()


@worker.job(max_attempts=1, executor="process")
def count_in_process() -> int:
    return Order.objects.count()


@worker.job(max_attempts=1)
def leave_open() -> None:
    from django.db import transaction

    transaction.atomic().__enter__()
    Order.objects.create(email="never@example.com")


@worker.job(max_attempts=1)
def swallow() -> int | None:
    try:
        return backend()
    except Exception:
        return None
"""

THREADED_JOBS = """
import gc
import os
import threading
from concurrent.futures import ThreadPoolExecutor

gc.disable()  # a collection would also close forgotten connections


@worker.job(max_attempts=1)
def in_threads() -> None:
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(lambda _: backend(), range(10)))
    thread = threading.Thread(target=backend)
    thread.start()
    thread.join()


@worker.job(max_attempts=1)
def survives_fork() -> bool:
    with ThreadPoolExecutor(1) as pool:
        before = pool.submit(backend).result()
        if (child := os.fork()) == 0:
            os._exit(0)
        os.waitpid(child, 0)
        return pool.submit(backend).result() == before
"""

PLACE_ORDERS = """
from django.db import transaction
from shop.jobs import confirm_order
from shop.orders import place_order
from tocsin import Client

with transaction.atomic():
    place_order("rolled-back@example.com")
    transaction.set_rollback(True)
with transaction.atomic():
    place_order("kept@example.com")
    try:
        confirm_order.trigger(order=1)
    except TypeError:
        print("refused before the commit")
    print("runs before the commit:", len(list(Client().list_runs("default/confirm_order"))))
"""


class Project:
    def __init__(self, folder, postgres, config):
        self.folder = shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns("*.pyc"))
        self.jobs = folder / "shop" / "jobs.py"
        self.postgres = postgres
        self._environment = {
            **os.environ,
            "TOCSIN_ENDPOINTS": str(config),
            "PGHOST": str(postgres.folder),
            "PGUSER": "tocsin",
            "PGDATABASE": "postgres",
            "PYTHONDONTWRITEBYTECODE": "1",
        }

    def manage(self, *arguments, code=0):
        done = subprocess.run(
            [sys.executable, "manage.py", *arguments],
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=WITHIN,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    @contextlib.contextmanager
    def worker(self):
        command = [sys.executable, "manage.py", "tocsin_worker", "--slots=1"]
        with subprocess.Popen(command, cwd=self.folder, env=self._environment) as process:
            try:
                yield
                process.terminate()
                assert process.wait(WITHIN) == 0
            finally:
                process.kill()

    def connections(self):
        query = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
        with psycopg.connect(f"host={self.postgres.folder} user=tocsin dbname=postgres") as db:
            return db.execute(query).fetchone()[0]

    def restart_database(self):
        """Returns how many connections it broke. Each of the worker's threads can have one."""
        others = self.connections()
        self.postgres.stop()
        self.postgres.start()
        return others


@pytest.fixture
def deployed(tmp_path):
    scratch = Scratch(tmp_path / "cluster", ("n1",), "")
    try:
        scratch.start_node("n1")
        with running_postgres() as postgres, Client(scratch.config, timeout=WITHIN) as client:
            list(client.list_jobs())  # there is a leader
            project = Project(tmp_path / "project", postgres, scratch.config)
            project.manage("migrate")
            yield project, client
    finally:
        scratch.stop()


def fails(client, job):
    run = client.trigger(job).wait(timeout=WITHIN)
    return run.state != RunState.SUCCEEDED or run.result_json is None


def result(client, job):
    return client.trigger(job).wait(timeout=WITHIN, check=True).result_json


def names(client):
    return {job.name.removeprefix("default/") for job in client.list_jobs()}


until = functools.partial(waiting.until, within_s=WITHIN)


def test_the_worker_survives_database_restarts(deployed):
    project, client = deployed
    project.jobs.write_text(project.jobs.read_text() + EXTRA_JOBS)
    project.manage("tocsin_sync")
    for job in SCHEDULED:  # no attempts while the database is down
        client.delete_job(job, cancel_active_runs=True)
    with project.worker():
        result(client, "leave_open")
        assert not fails(client, "swallow")
        assert result(client, "count_in_process") == 0

        # `swallow` hides the error and keeps its thread, so only the hooks replace its connection.
        # The counts are totals, because an idle thread can keep a connection across two restarts.
        broken = failed = 0
        for job in ("backend", "backend_async", "swallow"):
            while fails(client, job):  # until a connection is open
                failed += 1
                assert failed <= broken
            broken += project.restart_database()
            failed += sum(fails(client, job) for _ in range(RUNS))
            print(f"after {job}: {failed} failed runs, {broken} broken connections")
            assert failed <= broken < RUNS


def test_connections_are_reused_and_end_with_their_threads(deployed):
    project, client = deployed
    project.jobs.write_text(project.jobs.read_text() + EXTRA_JOBS + THREADED_JOBS)
    project.manage("tocsin_sync")
    for job in SCHEDULED:
        client.delete_job(job, cancel_active_runs=True)
    with project.worker():
        result(client, "in_threads")
        assert result(client, "survives_fork") is True
        until(lambda: project.connections() == 0)
        first = result(client, "backend")
        time.sleep(3)  # the runs of a quiet worker
        assert (result(client, "backend"), project.connections()) == (first, 1)


def test_the_example_runs_and_is_redeployed(deployed):
    project, client = deployed
    client.apply_job("foreign", handler="other")
    project.manage("makemigrations", "--check", "--dry-run")
    project.manage("tocsin_sync", "--dry-run")
    assert names(client) == {"foreign"}
    project.manage("tocsin_sync")
    first = {"foreign", "confirm_order", *SCHEDULED}
    assert names(client) == first
    with project.worker():
        printed = project.manage("shell", "--command", PLACE_ORDERS)
        assert "refused before the commit\nruns before the commit: 0\n" in printed
        (run,) = client.list_runs("default/confirm_order")
        assert client.wait_run(run.name, WITHIN).result_json == "confirmed to kept@example.com"
        assert (result(client, "count_orders"), result(client, "count_unconfirmed")) == (1, 0)

    old = project.jobs.read_text()
    project.jobs.write_text("import no_such_library\n" + old)
    assert "shop/jobs.py, line 1" in project.manage("tocsin_sync", code=2)
    assert names(client) == first

    # One job is renamed, one removed and one added, while runs of the old ones are waiting.
    waiting = [client.trigger("count_orders"), client.trigger("count_unconfirmed")]
    start, end = old.index("@worker.job(cron="), old.index("@worker.job\ndef confirm")
    added = '@worker.job(every="1s")\ndef heartbeat() -> None: ...\n\n\n'
    new = (old[:start] + added + old[end:]).replace("def count_orders", "def total_orders")
    project.jobs.write_text(new)
    assert "count_orders would be removed" in project.manage("tocsin_sync", code=1)
    assert "cannot take" in project.manage("tocsin_sync", "--force", "--fail-on-warning", code=1)
    assert names(client) == first
    report = project.manage("tocsin_sync", "--force")
    for run in waiting:
        assert run.job in report
        assert client.get_job(run.job).paused

    project.jobs.write_text(old)  # a replica of the old release, which must not undo the sync
    with project.worker():
        for run in waiting:
            run.wait(timeout=WITHIN, check=True)
        until(lambda: not any(client.get_job(run.job).active_run_count for run in waiting))
    project.jobs.write_text(new)
    with project.worker():
        project.manage("tocsin_sync")
        assert names(client) == {
            "foreign",
            "total_orders",
            "heartbeat",
            "confirm_order",
            "shop-outbox",
        }
        assert result(client, "total_orders") == 1
        until(lambda: client.get_job("heartbeat").last_run_state == RunState.SUCCEEDED)
        for run in list(client.list_runs()):
            assert client.wait_run(run.name, WITHIN).state == RunState.SUCCEEDED
