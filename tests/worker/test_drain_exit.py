"""After its drain timeout, a worker that owns its process exits, whatever threads are left."""

import asyncio
import sys

import pytest

pytestmark = pytest.mark.slow

RUN = "a/job/run"
PROGRAM = """
import asyncio, pathlib, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from tocsin import Worker
from tocsin.worker._attempts import _drain
from tocsin.worker import _exit, _worker
from tocsin.worker._group import WorkerGroup

_drain.ABORT_WITHIN = _exit.EXIT_WITHIN = _worker.FLUSH_S = 0.5
address, handler, timeout = sys.argv[1:]

def export(seconds=3600):
    print("started", flush=True)
    time.sleep(seconds)
    pathlib.Path("exported").touch()

async def awaits_thread(ctx):
    await asyncio.to_thread(export)

async def awaits_own_pool(ctx):
    await asyncio.wrap_future(ThreadPoolExecutor().submit(export))

async def leaves_thread(ctx):
    asyncio.get_running_loop().run_in_executor(None, export)

def leaves_short_thread(ctx):
    threading.Thread(target=export, args=[4], daemon=False).start()

async def leaves_nothing(ctx):
    await asyncio.to_thread(print, "started", flush=True)

worker = Worker([address], drain_timeout=timeout)
worker.add_handler("work", globals()[handler])
"""
ALONE = "worker.run()"
IN_GROUP = "group = WorkerGroup([worker]); group.drain_timeout = timeout; group.run()"


async def drain(kit, folder, handler, *, timeout="0s", main=ALONE):
    """Sends SIGTERM once the handler has started, and returns the exit code."""
    node = await kit.node()
    command = sys.executable, "-c", PROGRAM + main, node.address, handler, timeout
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, stdout=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(60):
            stream = await node.accept()
            await stream.frame("hello")
            stream.welcome()
            stream.assign(kit.item(RUN, 1))
            assert await process.stdout.readline() == b"started\n"
            if handler.startswith("leaves"):
                stream.acknowledge((await stream.report(RUN, 1)).lease)
            process.terminate()
            await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    return process.returncode


@pytest.mark.parametrize("handler", ["awaits_thread", "awaits_own_pool", "leaves_thread"])
async def test_a_thread_does_not_outlast_the_drain_timeout(kit, tmp_path, handler):
    assert await drain(kit, tmp_path, handler) == 0


async def test_a_group_of_workers_exits_too(kit, tmp_path):
    assert await drain(kit, tmp_path, "awaits_thread", main=IN_GROUP) == 0


async def test_a_thread_may_finish_within_the_drain_timeout(kit, tmp_path):
    assert await drain(kit, tmp_path, "leaves_short_thread", timeout="1h") == 0
    assert (tmp_path / "exported").exists()


async def test_a_program_keeps_the_threads_that_it_starts_after_the_worker(kit, tmp_path):
    main = "worker.run(); threading.Thread(target=export, args=[3]).start(); sys.exit(3)"
    assert await drain(kit, tmp_path, "leaves_nothing", main=main) == 3
    assert (tmp_path / "exported").exists()
