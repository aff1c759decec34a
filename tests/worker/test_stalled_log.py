"""A log that nobody reads blocks only the jobs that print."""

import asyncio
import logging
import os
import select
import threading

import pytest

from tests.support.commands import worker_process
from tests.workers.processes.test_worker_process import payload
from tocsin import Worker

IMPATIENT = (
    "from tocsin.worker._attempts import _drain; _drain.ABORT_WITHIN = 0.5; "
    "from tocsin.cli import main; main()"
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [["shell"], ["all", "shell"]], ids=" ".join)
async def test_the_worker_reports_silent_jobs_and_exits(kit, kind):
    read, write = os.pipe()
    words = "-c", IMPATIENT, "worker", *kind, "--echo-output", "--drain-timeout=0s", "-e"
    with os.fdopen(read), os.fdopen(write, "w"):
        async with worker_process(kit, *words, stderr=write) as worker:
            run, token = worker.assign("shell", payload("seq 100000"))
            await kit.until(lambda: not select.select([], [write], [], 0)[1])
            assert (await worker.call("shell", payload("exit 3"))).error.kind == "exit-code-3"
            worker.stream.send(heartbeat_ack={"lost": [{"run": run, "fencing_token": token}]})
            assert (await worker.call("shell", payload("true"))).result
            worker.process.terminate()
            assert await asyncio.to_thread(worker.process.wait, 60) == 0


async def test_the_session_continues_and_dropped_records_are_counted(kit, caplog, monkeypatch):
    monkeypatch.setattr("tocsin.worker._capture._log_writer.RECORDS_MAX", 3)
    node, reading = await kit.node(), threading.Event()
    worker = Worker([node.address], slots=10)
    worker.add_handler("work", lambda ctx: None)
    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    stalled = logging.Handler(logging.ERROR)
    stalled.emit = lambda record: reading.wait(60)
    monkeypatch.setattr(logging.getLogger("tocsin.worker"), "handlers", [stalled])
    try:
        stream.assign(*(kit.item(f"a/job/{n}", n, "unknown") for n in range(1, 11)))
        await stream.until(lambda: len(stream.reports()) == 10)
    finally:
        reading.set()
    await kit.until(lambda: "were dropped" in caplog.text)
    # That warning overtakes the queued records. A record from this thread waits behind them.
    logging.getLogger("tocsin.worker").warning("the last record")
    assert f"{10 - caplog.text.count('has no handler')} log records were dropped" in caplog.text
