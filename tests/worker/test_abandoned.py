"""What becomes of the subprocesses of a handler that is stopped."""

import asyncio
import contextvars
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.commands import pid_in
from tests.workers.processes.test_processes import is_running
from tocsin import Worker
from tocsin.errors import ControlFlow, Draining, LeaseLost, TimedOut
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts import _drain, _stuck

pytestmark = pytest.mark.slow

SLEEP = ["sleep", "30"]
DUMP = ["sh", "-c", """sh -c 'trap "" TERM; echo $$ > pid; exec sleep 30'; touch continued"""]


def check_until_stopped(ctx):
    while True:
        ctx.check()
        time.sleep(0.01)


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


@pytest.mark.parametrize("handler", ["checks", "awaits", "on_thread"])
async def test_a_drained_attempt_is_reported_only_after_its_processes_end(kit, tmp_path, handler):
    node, refusals, may_end = await kit.node(), [], threading.Event()
    worker = Worker([node.address], drain_timeout="0s")
    worker.add_handler("slow", lambda ctx: may_end.wait(30))  # keeps the worker alive

    @worker.handler
    def checks(ctx):
        process = subprocess.Popen(DUMP, cwd=tmp_path)
        threading.Thread(target=process.wait, daemon=True).start()
        check_until_stopped(ctx)

    @worker.handler
    async def awaits(ctx):
        await (await asyncio.create_subprocess_exec(*DUMP, cwd=tmp_path)).wait()

    def dump(ctx):
        subprocess.run(DUMP, cwd=tmp_path, check=False)
        for step in lambda: ctx.save_checkpoint(b"dumped"), lambda: subprocess.call(SLEEP):
            try:
                step()
            except ControlFlow as refusal:
                refusals.append(type(refusal))

    @worker.handler
    async def on_thread(ctx):
        await asyncio.to_thread(dump, ctx)

    served, stream = kit.serve(worker), await node.accept()
    stream.welcome()
    try:
        stream.assign(kit.item("a/job/slow", 1, "slow"), kit.item("a/job/dump", 2, handler))
        pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
        worker.drain()
        report = await stream.report("a/job/dump", 2)
        assert not is_running(pid)
        assert report.error.kind == "draining"
        if handler == "on_thread":
            await kit.until(lambda: len(refusals) == 2)
            assert refusals == [Draining, Draining]
        stream.acknowledge(report.lease)
    finally:
        may_end.set()
    stream.acknowledge((await stream.report("a/job/slow", 1)).lease)
    await served.finished()


async def test_a_handler_that_finishes_after_the_drain_timeout_keeps_its_process(kit):
    node, contexts = await kit.node(), []
    worker = Worker([node.address], drain_timeout="0s")

    @worker.handler
    def work(ctx):
        with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as process:
            contexts.append(ctx)
            with pytest.raises(Draining):
                check_until_stopped(ctx)
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(1)
        ctx.finished()
        return process.returncode

    served, stream = kit.serve(worker), await node.accept()
    stream.welcome()
    stream.assign(kit.item("a/job/dump", 1))
    await kit.until(lambda: contexts)
    worker.drain()
    report = await stream.report("a/job/dump", 1)
    assert report.result == b"0"
    stream.acknowledge(report.lease)
    await served.finished()


@pytest.mark.parametrize("stop", ["timeout", "cancellation"])
@pytest.mark.parametrize("handler", ["returns", "awaits"])
async def test_any_stopped_attempt_is_reported_only_after_its_processes_end(
    kit, tmp_path, handler, stop
):
    node, contexts = await kit.node(), []
    worker = Worker([node.address])
    worker.before_attempt(contexts.append)

    @worker.handler
    def returns(ctx):
        process = subprocess.Popen(DUMP, cwd=tmp_path)
        threading.Thread(target=process.wait, daemon=True).start()
        while not ctx.stopped:
            time.sleep(0.01)

    @worker.handler
    async def awaits(ctx):
        await (await asyncio.create_subprocess_exec(*DUMP, cwd=tmp_path)).wait()

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    stream.assign(item := kit.item("a/job/dump", 1, handler))
    pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
    if stop == "timeout":
        contexts[0].control.stop(TimedOut("late"))
    else:
        stream.send(cancel=worker_pb2.Cancel(lease=item.lease))
    report = await stream.report("a/job/dump", 1)
    assert not is_running(pid)
    assert report.error.kind == "timed-out" if stop == "timeout" else report.cancelled
    assert not (tmp_path / "continued").exists()


@pytest.mark.parametrize("waiting", ["wait", "poll"])
async def test_a_lost_lease_ends_the_process_that_a_handler_waits_for(kit, tmp_path, waiting):
    node, errors = await kit.node(), []
    worker = Worker([node.address])
    worker.after_attempt(lambda ctx, error: errors.append(type(error)))

    @worker.handler
    def work(ctx):
        process = subprocess.Popen(DUMP, cwd=tmp_path)
        while getattr(process, waiting)() is None:
            time.sleep(0.01)
        (tmp_path / "continued").touch()

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    stream.assign(item := kit.item("a/job/dump", 1))
    pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
    stream.send(heartbeat_ack=worker_pb2.HeartbeatAck(lost=[item.lease]))
    await kit.until(lambda: errors and not is_running(pid))
    assert errors == [LeaseLost]
    assert not (tmp_path / "continued").exists()


async def test_a_stopped_attempt_is_reported_only_after_its_calls_on_threads_end(kit, monkeypatch):
    monkeypatch.setattr(_stuck, "DESCRIBE_AFTER", 0.1)
    node, begun, may_end = await kit.node(), threading.Event(), threading.Event()
    worker = Worker([node.address])

    def export():
        begun.set()
        may_end.wait(30)

    @worker.handler
    async def work(ctx):
        await asyncio.to_thread(export)

    def described():
        return [each for beat in stream.of_kind("heartbeat") for each in beat.stopping]

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    stream.assign(item := kit.item("a/job/dump", 1))
    try:
        await kit.until(begun.is_set)
        stream.send(cancel=worker_pb2.Cancel(lease=item.lease))
        await kit.until(lambda: described() or stream.reports())
        assert not stream.reports()
        assert "in export" in described()[0].stack
    finally:
        may_end.set()
    assert (await stream.report("a/job/dump", 1)).cancelled
