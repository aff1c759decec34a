"""A worker's process exits after a drain, whatever its stuck handler blocks."""

import asyncio
import subprocess
import sys

import pytest

from tocsin.v1 import worker_pb2

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, contextlib, socket
from concurrent.futures import ThreadPoolExecutor
from tocsin import Worker
from tocsin.worker import _exit, _worker
from tocsin.worker._attempts import _stuck

_stuck.STUCK_AFTER = _exit.EXIT_WITHIN = _worker.FLUSH_S = 0.2
reader, writer = socket.socketpair()
worker = Worker()

def thread(ctx):
    print("started", flush=True)
    reader.recv(1)

def pool(ctx):
    ThreadPoolExecutor().submit(thread, ctx).result()

async def blocks_loop(ctx):
    thread(ctx)

async def ignores_cancellation(ctx):
    print("started", flush=True)
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)
"""


@pytest.mark.parametrize(
    ("handler", "options", "code"),
    [
        ("thread", "--slots=1", 1),
        ("pool", "--max-stuck=1", 1),
        ("blocks_loop", "--slots=2", 0),
        ("ignores_cancellation", "--slots=1 --max-stuck=never", 0),
    ],
)
async def test_the_process_exits_and_logs_the_stack(kit, tmp_path, handler, options, code):
    (tmp_path / "hangs.py").write_text(f"{PROGRAM}\nworker.add_handler('work', {handler})")
    node, item = await kit.node(), kit.item("a/job/run", 1)
    command = ["-m", "tocsin", "worker", "run", "hangs:worker", "-e", node.address]
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, *options.split(), cwd=tmp_path, **pipes
    )
    try:
        async with asyncio.timeout(60):
            stream = await node.accept()
            await stream.frame("hello")
            stream.welcome()
            stream.assign(item)
            assert await process.stdout.readline() == b"started\n"
            stream.send(heartbeat_ack=worker_pb2.HeartbeatAck(lost=[item.lease]))
            if code == 0:  # The worker stays until it is asked to leave.
                await stream.until(lambda: any(each.stuck for each in stream.of_kind("heartbeat")))
                process.terminate()
            _, logged = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    assert process.returncode == code
    assert f", in {handler}\n" in logged.decode()


def test_a_stuck_thread_is_left_without_pythons_private_exit_hook():
    program = """
import threading
from tocsin.worker import _exit

del threading._register_atexit
_exit.EXIT_WITHIN, returned = 0.2, threading.Event()
returned.set()
_exit.ensure_exit(returned, within=0, code=7)
threading.Thread(target=threading.Event().wait).start()
"""
    assert subprocess.call([sys.executable, "-c", program], timeout=60) == 7
