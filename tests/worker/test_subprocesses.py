"""Handlers that run in, or start, other processes, on a real worker process."""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.commands import exists, pid_in, worker_process
from tocsin import Worker
from tocsin.v1 import worker_pb2

PROGRAM = Path(__file__).with_name("pool_worker.py")


@pytest.mark.parametrize(
    ("handler", "method", "repeats"),
    [("in_thread", None, 20), ("in_process", None, 2), ("in_process", "spawn", 1)],
)
async def test_process_pools_work(kit, capfd, handler, method, repeats):
    async with worker_process(kit, PROGRAM) as worker:
        for _ in range(repeats):
            report = await worker.call(handler, json.dumps({"method": method}).encode())
            assert report.result == b"[0, 1, 16, 81]", report
        assert worker.process.poll() is None
    assert [line for line in capfd.readouterr().err.splitlines() if "leader" not in line] == []


async def test_a_process_handlers_pools_leave_no_files(kit):
    # A short path, because that of the fork server's socket has a limit.
    with tempfile.TemporaryDirectory() as folder:
        async with worker_process(kit, PROGRAM, env=os.environ | {"TMPDIR": folder}) as worker:
            assert (await worker.call("in_process")).result == b"[0, 1, 16, 81]"
            assert [name for name in os.listdir(folder) if name.startswith("pymp-")] == []


@pytest.mark.parametrize("options", [[], ["--no-capture"]])
async def test_a_shared_pool_outlives_the_attempt_whose_context_it_could_inherit(
    kit, tmp_path, options
):
    program = "-X", "thread_inherit_context=1", PROGRAM, *options
    async with worker_process(kit, *program, cwd=tmp_path) as worker:
        run, token = worker.assign("starts_the_pool")
        await kit.until((tmp_path / "started").exists)
        worker.stream.send(cancel=worker_pb2.Cancel(lease={"run": run, "fencing_token": token}))
        assert (await worker.stream.report(run, token)).cancelled
        assert (await worker.call("uses_the_pool")).result == b"0"


async def test_a_process_handler_reports_that_it_read_only_its_own_time(kit):
    cases = [([], False), (["nominal_time"], True), (["nominal_time", "covers_count"], False)]
    async with worker_process(kit, PROGRAM) as worker:
        for fields, is_ignored in cases:
            payload = json.dumps({"fields": fields}).encode()
            report = await worker.call("reads", payload, covers_count=3)
            assert report.ignored_period == is_ignored
    assert json.loads(report.result) == ["None", "3"]


async def test_cancelling_a_process_handler_stops_its_children(kit, tmp_path):
    async with worker_process(kit, PROGRAM, cwd=tmp_path) as worker:
        run, token = worker.assign("waits")
        pid = await kit.until(lambda: pid_in(tmp_path / "pid"))
        worker.stream.send(cancel=worker_pb2.Cancel(lease={"run": run, "fencing_token": token}))
        assert (await worker.stream.report(run, token)).cancelled
        assert not exists(pid)


@pytest.mark.parametrize("handler", ["fails", "fails_in_thread"])
async def test_a_failure_reports_its_traceback_and_logs_it_escaped(kit, capfd, handler):
    async with worker_process(kit, "-u", PROGRAM) as worker:
        report = await worker.call(handler)
    assert report.error.message == "bad\x1b[2J\nforged"
    assert report.details.traceback.splitlines()[1].endswith("in fails")
    out, log = capfd.readouterr()
    assert out == "working\n"
    assert "\n    ValueError: bad\\x1b[2J\n    forged" in log
    assert "\x1b" not in log


async def test_a_program_without_a_main_guard_is_explained(kit, tmp_path):
    program = tmp_path / "unguarded.py"
    program.write_text(PROGRAM.read_text().replace('__name__ == "__main__"', "True"))
    async with worker_process(kit, program) as worker:
        report = await worker.call("fails")
    assert "start the worker under" in report.details.output


async def test_a_process_handler_hidden_by_another_decorator_fails_at_start(kit, tmp_path):
    program = tmp_path / "hidden.py"
    line = '@worker.handler("in_thread")'
    program.write_text(PROGRAM.read_text().replace(line, "@staticmethod"))
    command = [sys.executable, program, (await kit.node()).address]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=30, check=False
    )
    assert "outermost decorator" in done.stderr


def test_a_handler_has_one_name():
    with pytest.raises(TypeError, match="two names"):
        Worker().handler("a", name="b")
