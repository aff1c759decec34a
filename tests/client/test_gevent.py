"""Under gevent's monkey patches, a call works or fails at once. It never freezes the process."""

import subprocess
import sys

import pytest

from tests.support.cluster import PATIENCE_S, running

PROGRAM = """
import asyncio, sys
{imports}
from gevent import monkey
monkey.patch_all({options})
from tocsin import AsyncClient, Client, ConfigError, Worker

endpoints = sys.argv[1]
worker = Worker(endpoints)
worker.add_handler("h", lambda context: None)
for call in {calls}:
    try:
        print(call().node_id)
    except ConfigError as error:
        print(error)
"""
BLOCKING = "lambda: Client(endpoints, timeout=30).cluster_status(),"
ASYNC = "lambda: asyncio.run(AsyncClient(endpoints).cluster_status()),"
WORKER = "lambda: asyncio.run(worker.serve()),"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    def run(calls, imports="", options=""):
        program = PROGRAM.format(calls=calls, imports=imports, options=options)
        command = [sys.executable, "-c", program, cluster.scratch.config]
        return subprocess.check_output(command, text=True, timeout=PATIENCE_S).splitlines()

    with running(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        yield run


@pytest.mark.parametrize("imports", ["", "from tocsin import Client"], ids=["plain", "preloaded"])
def test_every_call_raises_an_error_that_names_the_http_api(run, imports):
    lines = run(2 * BLOCKING + ASYNC + WORKER, imports)
    assert ["gevent" in line and "HTTP API" in line for line in lines] == [True] * 4


def test_calls_work_if_threads_stay_real(run):
    assert run(BLOCKING, options="thread=False, queue=False") == ["n1"]


@pytest.mark.parametrize("options", ["thread=False", "thread=False, select=False"])
def test_patched_queues_get_an_error_that_names_the_option(run, options):
    lines = run(BLOCKING + ASYNC + WORKER, options=options)
    assert ["patch_all(thread=False, queue=False)" in line for line in lines] == [True] * 3
