"""What becomes of the subprocesses of a handler that a drain interrupts."""

import asyncio
import contextvars
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.commands import pid_in
from tests.workers.processes.test_processes import is_running
from tocsin import Worker
from tocsin.worker import _drain

pytestmark = pytest.mark.slow

SLEEP = ["sleep", "30"]
DUMP = ["sh", "-c", """sh -c 'trap "" TERM; echo $$ > pid; exec sleep 30'; touch continued"""]


@pytest.mark.parametrize("handler", ["plain", "awaits", "on_thread"])
async def test_only_the_interrupted_handlers_processes_end(
    kit, tmp_path, monkeypatch, caplog, handler
):
    monkeypatch.setattr(_drain, "ABORT_WITHIN", 0.5)
    node, others, tidied = await kit.node(), [], threading.Event()
    worker = Worker([node.address], slots=1, drain_timeout="0s")
    worker.add_handler("earlier", lambda ctx: others.append(subprocess.Popen(SLEEP)))

    @worker.handler
    def plain(ctx):
        try:
            subprocess.run(DUMP, cwd=tmp_path, check=False)
            if handler == "plain":
                (tmp_path / "continued").touch()
            subprocess.run(["/bin/touch", "continued"], cwd=tmp_path, check=False)
        finally:
            tidied.set()

    @worker.handler
    async def awaits(ctx):
        process = await asyncio.create_subprocess_exec(*DUMP, cwd=tmp_path)
        tidied.set()
        await process.wait()

    @worker.handler
    async def on_thread(ctx):
        await asyncio.to_thread(plain, ctx)

    served, stream = kit.serve(worker), await node.accept()
    stream.welcome()
    try:
        stream.assign(kit.item("a/job/earlier", 1, "earlier"))
        stream.acknowledge((await stream.report("a/job/earlier", 1)).lease)
        stream.assign(kit.item("a/job/dump", 2, handler), seq=2)
        pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
        others.append(await asyncio.to_thread(subprocess.Popen, SLEEP))  # the host application's
        worker.drain()
        await served.finished()
        assert not is_running(pid)
        assert [each.poll() for each in others] == [None, None]
    finally:
        for each in others:
            each.kill()
            each.wait()
    await kit.until(tidied.is_set)
    assert not (tmp_path / "continued").exists()
    assert "a/job/dump: stopping its subprocess" in caplog.text
    for text in "a/job/dump: abandoning", 'executor="process"':
        assert (text in caplog.text) == (handler == "plain")


@pytest.mark.parametrize("captures", [True, False])
async def test_a_pools_process_ends_with_capture_or_with_the_handlers_context(
    kit, tmp_path, monkeypatch, captures
):
    monkeypatch.setattr(_drain, "ABORT_WITHIN", 0.5)
    node = await kit.node()
    worker = Worker([node.address], drain_timeout="0s", capture_logging=captures)

    @worker.handler
    def work(ctx):
        in_context = [] if captures else [contextvars.copy_context().run]
        with ThreadPoolExecutor() as pool:
            pool.submit(*in_context, subprocess.run, DUMP, cwd=tmp_path)

    served, stream = kit.serve(worker), await node.accept()
    stream.welcome()
    stream.assign(kit.item("a/job/dump", 1))
    pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
    worker.drain()
    await served.finished()
    assert not is_running(pid)
