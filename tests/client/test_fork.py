"""The client in servers that fork, including real gunicorn with --preload."""

import asyncio
import http.client
import socket
import subprocess
import sys

import pytest

from tests.client.test_trigger_stream import Script
from tocsin.v1 import job_pb2

APP = """
import os, sys, tocsin
client = tocsin.Client([{address!r}])

def call():
    return client.create_job(tocsin.Job(name="default/report", handler="work")).uid

def app(environ, start_response):
    start_response("200 OK", [])
    return [b"%d %d" % (call(), os.getpid())]
"""
HOOK = """
def post_worker_init(worker):
    from web import call
    call()
"""
FORKS = """
import signal
import warnings
from web import *
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
for _ in range(10):
    call()
    if not (pid := os.fork()):
        signal.alarm(10)
        try:
            call()
        except tocsin.ConfigError:
            sys.exit(0)
        sys.exit(1)
    assert os.waitpid(pid, 0)[1] == 0
call()
"""


@pytest.fixture
async def folder(kit, tmp_path):
    async def answer(request, context):
        return job_pb2.CreateJobResponse(job=job_pb2.Job(name=request.job.name, uid=7))

    node = await kit.node()
    node.answer = answer
    (tmp_path / "web.py").write_text(APP.format(address=node.address))
    return tmp_path


async def test_a_child_forked_after_a_call_exits_cleanly(folder):
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", FORKS], cwd=folder, capture_output=True, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, b"")


STREAMS_AND_FORKS = """
import gc, os, signal, sys, tocsin, warnings
from tocsin.client import _trigger_stream
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
_trigger_stream.RECENT_S = 3600
client = tocsin.Client([sys.argv[1]])
client.trigger("report", request_id="first")
for number in range(3):
    client.trigger("report", request_id=f"parent-{number}")
    if not (pid := os.fork()):
        signal.alarm(10)
        for _ in range(2):
            try:
                client.trigger("report", request_id="child")
                sys.exit(1)
            except tocsin.ConfigError:
                gc.collect()
        sys.exit(0)
    assert os.waitpid(pid, 0)[1] == 0
client.trigger("report", request_id="last")
"""


async def test_a_child_leaves_its_parents_trigger_stream_alone(kit):
    node = await kit.node()
    script = Script(node)
    script.release.set()
    command = [sys.executable, "-c", STREAMS_AND_FORKS, node.address]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, b"")
    assert script.calls == ["first"]
    assert script.streamed == [["parent-0"], ["parent-1"], ["parent-2"], ["last"]]


def get(address):
    connection = http.client.HTTPConnection(*address, timeout=30)
    try:
        connection.request("GET", "/")
        return connection.getresponse().read().split()
    finally:
        connection.close()


async def test_the_client_works_under_gunicorn_preload(folder, capfd):
    (folder / "gunicorn.conf.py").write_text(HOOK)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--max-requests=2"]
        command += ["--no-control-socket", f"--bind=fd://{listener.fileno()}", "web:app"]
        server = await asyncio.to_thread(
            subprocess.Popen, command, cwd=folder, pass_fds=[listener.fileno()]
        )
        try:
            answers = [await asyncio.to_thread(get, listener.getsockname()) for _ in range(7)]
        finally:
            server.terminate()
            code = await asyncio.to_thread(server.wait, 60)
    assert {uid for uid, _ in answers} == {b"7"}
    assert len({pid for _, pid in answers}) >= 4, "replacement workers served requests too"
    assert code == 0
    assert "Traceback" not in capfd.readouterr().err
