"""What counts as seeing a stop. `test_stops.py` has the outcomes for each cause."""

import asyncio
import contextlib
import json
import threading
import time

import pytest

from tests.docs.pages import block
from tests.worker.stopped_handlers import runs_a_program
from tocsin import Context, Worker
from tocsin.errors import ControlFlow, TimedOut
from tocsin.testing import run_handler
from tocsin.v1 import worker_pb2
from tocsin.workers._blocking import call_until_stopped

RUN = "a/job/run"


async def started(kit, add_handler, **fields):
    node = await kit.node()
    worker = Worker([node.address])
    add_handler(worker)
    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    stream.assign(item := kit.item(RUN, 1, **fields))
    return stream, item.lease


def until_stopped_unawares(ctx):
    while ctx.control.stopped() is None:
        time.sleep(0.01)


def catches(ctx):
    until_stopped_unawares(ctx)
    with contextlib.suppress(ControlFlow):
        ctx.check()


def listens(ctx):
    stopped = threading.Event()
    ctx.on_stop(lambda _: stopped.set())
    stopped.wait()


def watches_the_time(ctx):
    while ctx.remaining():
        time.sleep(0.01)


def is_interrupted(ctx):
    with contextlib.suppress(ControlFlow):
        while True:
            time.sleep(0.01)


@pytest.mark.parametrize("handler", [catches, listens, watches_the_time, is_interrupted])
async def test_a_handler_that_saw_its_timeout_and_returns_fails(kit, handler):
    def add(worker):
        worker.add_handler("work", handler, interrupt=handler is is_interrupted)

    stream, _ = await started(kit, add, timeout_seconds=0.2)
    error = (await stream.report(RUN, 1)).error
    assert (error.kind, "ctx.finished()" in error.message) == ("timed-out", True)


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_stop_that_only_an_after_hook_sees_leaves_the_success(kit, is_async):
    async def on_loop(ctx):
        return "done"

    async def hook(ctx, error):
        with contextlib.suppress(asyncio.CancelledError):
            while not ctx.stopped:
                await asyncio.sleep(0.01)

    def add(worker):
        worker.add_handler("work", on_loop if is_async else lambda ctx: "done")
        worker.after_attempt(hook)

    stream, _ = await started(kit, add, timeout_seconds=0.2)
    report = await stream.report(RUN, 1)
    assert (report.result, report.details.signalled_by) == (b'"done"', "timeout")


async def test_a_request_that_was_answered_before_the_stop_succeeds(kit):
    """The HTTP worker and the notification sender make their requests this way."""
    called = threading.Event()

    def request():
        return 200

    def work(ctx):
        status = call_until_stopped(ctx, request, 60)
        called.set()
        until_stopped_unawares(ctx)
        return status

    stream, lease = await started(kit, lambda worker: worker.add_handler("work", work))
    await kit.until(called.is_set)
    stream.send(cancel=worker_pb2.Cancel(lease=lease))
    assert (await stream.report(RUN, 1)).result == b"200"


async def test_a_success_after_a_lost_lease_is_left_to_the_leader(kit):
    called = threading.Event()

    def work(ctx):
        called.set()
        until_stopped_unawares(ctx)
        return "done"

    stream, lease = await started(kit, lambda worker: worker.add_handler("work", work))
    await kit.until(called.is_set)
    stream.send(heartbeat_ack=worker_pb2.HeartbeatAck(lost=[lease]))
    report = await stream.report(RUN, 1)
    assert (report.result, report.details.signalled_by) == (b'"done"', "lost lease")


def test_the_guides_handler_fails_only_with_work_left():
    names = {"worker": Worker(), "Context": Context}
    exec(block("guide/workers.md", "ctx.finished()"), names)  # noqa: S102
    with pytest.raises(TimedOut):
        run_handler(names["send"], addresses=["ada"], stopped=TimedOut("late"))
    assert run_handler(names["send"], addresses=[], stopped=TimedOut("late")).result is None


@pytest.mark.slow
@pytest.mark.parametrize(("is_done", "outcome"), [(False, "cancelled"), (True, "result")])
async def test_a_process_handler_whose_program_was_signalled(kit, tmp_path, is_done, outcome):
    def add(worker):
        worker.add_handler("work", runs_a_program, executor="process")

    payload = json.dumps({"folder": str(tmp_path), "is_done": is_done}).encode()
    stream, lease = await started(kit, add, payload=payload)
    await kit.until((tmp_path / "started").exists)
    stream.send(cancel=worker_pb2.Cancel(lease=lease))
    assert (await stream.report(RUN, 1)).WhichOneof("outcome") == outcome
