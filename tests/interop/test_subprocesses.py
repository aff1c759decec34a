"""The subprocesses of a stopped JavaScript attempt end before its retry can start."""

import asyncio
import contextlib
import os
import signal
from datetime import timedelta

import pytest

from tests.support.async_waiting import until
from tests.support.commands import pid_in
from tests.support.javascript import PATIENCE_S, example_worker, needs_node
from tests.support.web_cluster import web_cluster
from tocsin._platform.process import processes
from tocsin._transport.cluster_file import endpoints

pytestmark = needs_node

HANDLERS = """
const { exec, spawn } = require('node:child_process');
const { once } = require('node:events');
const { promisify } = require('node:util');

const run = (cwd, options) => promisify(exec)('sh dump.sh && touch continued', { cwd, ...options });

exports.passes = ({ cwd }, { signal }) => run(cwd, { signal });
exports.ignores = ({ cwd }) => run(cwd).catch(() => 'swallowed');
exports.finishes = async ({ cwd }, { signal, finished }) => {
  spawn('sh', ['dump.sh'], { cwd, stdio: 'ignore' });
  await once(signal, 'abort');
  finished();
};
"""
# Its program is a grandchild, and needs SIGKILL.
DUMP = "trap '' TERM; sleep 120 & echo $! > pid; wait"


def is_running(pid):
    return any(each.pid == pid for each in processes())


@pytest.fixture
async def served(tmp_path, monkeypatch):
    """Yields the worker's process, the client, and a function that starts a handler."""
    monkeypatch.setattr("tocsin_node.leader.leases.RENEWAL_GRACE_MS", 1_000)
    (handlers := tmp_path / "handlers.cjs").write_text(HANDLERS)
    options = "--handlers", handlers, "--drain-timeout=100ms"
    pids = []

    async def start(handler, **settings):
        (folder := tmp_path / handler).mkdir()
        (folder / "dump.sh").write_text(DUMP)
        await client.apply_job(
            handler, handler=handler, args={"cwd": str(folder)}, max_attempts=1, **settings
        )
        run = await client.trigger(handler)
        await until(lambda: pid_in(folder / "pid"), within_s=PATIENCE_S)
        pids.append(pid_in(folder / "pid"))
        return run, pids[-1]

    async with web_cluster(tmp_path, web=False) as cluster:
        client = cluster.client
        addresses = dict(endpoints(str(cluster.config.path)).api).values()
        async with example_worker(addresses, {"PATH": os.environ["PATH"]}, *options) as (worker, _):
            yield worker, client, start
    for pid in filter(is_running, pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert not list(tmp_path.glob("*/continued"))


async def test_they_end_before_the_report_unless_the_attempt_succeeds(served):
    _, client, start = served
    stopped, stopped_pid = await start("passes")
    finished, finished_pid = await start("finishes")
    await client.cancel_runs([stopped.name, finished.name])
    assert (await stopped.wait(timeout=PATIENCE_S)).state == "CANCELLED"
    assert not is_running(stopped_pid)
    assert (await finished.wait(timeout=PATIENCE_S)).state == "SUCCEEDED"
    assert is_running(finished_pid)


async def test_they_end_with_the_lease_of_a_handler_that_ignores_its_signal(served):
    _, _, start = served
    limits = {"attempt_timeout": timedelta(seconds=2), "lease_duration": timedelta(seconds=5)}
    run, pid = await start("ignores", **limits)
    await until(lambda: not is_running(pid), within_s=PATIENCE_S)
    assert (await run.wait(timeout=PATIENCE_S)).state == "FAILED"


async def test_they_end_before_the_worker_exits(served):
    worker, client, start = served
    run, pid = await start("ignores")
    worker.terminate()
    await asyncio.wait_for(worker.wait(), PATIENCE_S)
    assert not is_running(pid)
    assert (await client.get_run(run.name)).state != "SUCCEEDED"
