"""Waits and stopping workers keep their time limits while no node can serve them."""

import asyncio
import subprocess
import sys

import grpc
import pytest

from tocsin import AsyncClient, Worker
from tocsin.errors import WaitTimeout
from tocsin.v1 import run_pb2
from tocsin.worker._attempts import _drain

RUN = "default/report/20261129T070000Z"


async def node_that_loses_its_leader(kit, *, reads, silent=False):
    """Serves `reads` reads of a pending run, and nothing after that."""
    node = await kit.node()

    async def answer(request, context):
        if len(node.calls) <= reads and isinstance(request, run_pb2.GetRunRequest):
            run = run_pb2.Run(name=RUN, state=run_pb2.RUN_STATE_PENDING, revision=1)
            return run_pb2.GetRunResponse(run=run)
        if silent:
            await asyncio.Event().wait()
        return await kit.refuse(context, grpc.StatusCode.UNAVAILABLE, "NO_LEADER")

    async def watch(request, context):
        yield await answer(request, context)

    node.answer, node.watch = answer, watch
    return node


@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize("reads", [0, 1])
async def test_a_wait_does_not_last_for_the_call_timeout(kit, reads, silent):
    node = await node_that_loses_its_leader(kit, reads=reads, silent=silent)
    async with AsyncClient([node.address], timeout=600) as client, asyncio.timeout(kit.PATIENCE):
        with pytest.raises(WaitTimeout) as caught:
            await client.wait_run(RUN, 0.5)
    assert len(caught.value.runs) == reads


@pytest.mark.parametrize(
    ("reads", "timeout", "code"), [(0, "1s", 5), (1, "1s", 12), (2, "1ms", 12)]
)
async def test_run_wait_does_not_last_for_the_call_timeout(kit, reads, timeout, code):
    node = await node_that_loses_its_leader(kit, reads=reads)
    command = f"-m tocsin -e {node.address} --timeout 10m run wait {RUN} --timeout {timeout}"
    done = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, *command.split()],
        capture_output=True,
        timeout=kit.PATIENCE,
    )
    assert done.returncode == code, done.stderr


async def test_a_stopping_worker_finishes_its_runs_then_gives_up_reporting(
    kit, monkeypatch, caplog
):
    monkeypatch.setattr(_drain, "REPORT_WITHIN", 0.1)
    node = await kit.node()
    worker = Worker([node.address])

    @worker.handler
    async def work(context):
        await node.stop()
        worker.drain()
        await asyncio.sleep(0.6)

    served = kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    stream.assign(kit.item(RUN, 9))
    await served.finished()
    assert "1 reports were never acknowledged" in caplog.text
