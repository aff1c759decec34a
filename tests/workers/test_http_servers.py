"""Healthy HTTP jobs on real servers, beside another job's errors and through reloads."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.async_waiting import until
from tests.support.http_jobs import LOCAL
from tests.support.programs import require
from tocsin import Job, OverlapPolicy, RetryPolicy, RunState
from tocsin.testing import Cluster
from tocsin.workers.http import create_http_worker
from tocsin.workers.http_payload import HttpPayload
from tocsin_node.runtime.ports import free_ports

RUNS = 1_000
CALLERS = 8
RELOADS = 3
LOST = ("bad-response", "connect-failed", "request-timed-out")
HERE = Path(__file__).parent
NGINX = """
daemon off; pid nginx.pid; error_log stderr notice;
events {}
http {
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
  uwsgi_temp_path tmp; scgi_temp_path tmp;
  log_format run $http_tocsin_run; access_log off;
  server {
    listen 127.0.0.1:%d;
    location = /work { access_log executions run; return 200 ok; }
    location = /fail { return 500; }
    location = /fail_later { return 444; }
  }
}
"""


def uvicorn(folder, port):
    """Returns the command, what it logs for each new process, and the number of processes."""
    options = [f"--port={port}", f"--app-dir={HERE}", "--workers=2"]  # one cannot be reloaded
    options.append("--timeout-worker-healthcheck=120")  # or a busy machine aborts the reload
    return [sys.executable, "-m", "uvicorn", *options, "served_apps:asgi"], "startup complete", 2


def gunicorn(folder, port, *more):
    options = [f"--bind=127.0.0.1:{port}", f"--pythonpath={HERE}", *more]
    return [sys.executable, "-m", "gunicorn", *options, "served_apps:wsgi"], "Booting worker", 1


def threaded_gunicorn(folder, port):
    return gunicorn(folder, port, "--threads=4")


def nginx(folder, port):
    (folder / "nginx.conf").write_text(NGINX % port)
    command = [require("nginx"), "-p", folder, "-c", "nginx.conf", "-e", "stderr"]
    return command, "start worker processes", 1


@contextlib.contextmanager
def running(command, folder):
    env = os.environ | {"HOME": str(folder), "XDG_RUNTIME_DIR": str(folder)}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(
            command, cwd=folder, env=env, stdout=subprocess.DEVNULL, stderr=log, process_group=0
        ) as process,
    ):
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def job(name, port):
    return Job(
        name=name,
        handler="http",
        payload=HttpPayload(url=f"http://127.0.0.1:{port}/{name}", method="POST").to_json_bytes(),
        overlap_policy=OverlapPolicy.ALLOW,
        keep_runs=RUNS,  # By default, 20 later runs evict one that its caller has yet to read.
        # The cluster's clock stands still, so a run would wait for its retry forever.
        retry_policy=RetryPolicy(non_retryable_errors=LOST),
    )


@pytest.mark.parametrize("server", [uvicorn, gunicorn, threaded_gunicorn, nginx])
async def test_a_post_executes_once_or_its_attempt_fails(server, tmp_path):
    (port,) = free_ports(1)
    command, started, processes = server(tmp_path, port)
    runs = []

    async def until_generation(number):
        log = (tmp_path / "log").read_text
        await until(
            lambda: log().count(started) >= number * processes,
            f"generation {number} of the server starts",
            within_s=120,
            logs=log,
            every_s=0.1,
        )

    async def call():
        while len(runs) < RUNS or not reloading.done():
            runs.append(await client.wait_run((await client.trigger("work")).name, 120))
            if len(runs) % 10 == 0:
                await client.trigger("fail_later" if len(runs) % 30 else "fail")

    async def reload():
        for number in range(1, RELOADS + 1):
            while len(runs) < number * RUNS / (RELOADS + 2):
                await asyncio.sleep(0.05)
            process.send_signal(signal.SIGHUP)
            await until_generation(number + 1)

    def executions():
        return (tmp_path / "executions").read_text().split()

    with running(command, tmp_path) as process:
        await until_generation(1)
        async with Cluster.embedded() as cluster:
            client = cluster.client
            for name in ("work", "fail", "fail_later"):
                await client.apply_job(job(name, port))
            await cluster.serve(create_http_worker(policy=LOCAL))
            async with asyncio.TaskGroup() as tasks:
                reloading = tasks.create_task(reload())
                for _ in range(CALLERS):
                    tasks.create_task(call())
        errors = Counter(each.error.message for run in runs for each in run.attempts if each.error)
        # A reload can reset the requests in flight. Only the job's retry policy may repeat them.
        lost = [run for run in runs if run.state is not RunState.SUCCEEDED]
        assert len(lost) <= RELOADS * CALLERS, errors
        assert {run.attempts[0].error.kind for run in lost} <= {"bad-response", "connect-failed"}
        assert {run.attempt_count for run in runs} == {1}
        succeeded = {run.name for run in runs} - {run.name for run in lost}
        await until(lambda: succeeded <= set(executions()))  # nginx logs after it responds
    assert set(Counter(executions()).values()) == {1}
