"""Derived idempotency keys on a secured cluster: who sees them, and handlers in other processes."""

import asyncio
import json

import pytest

from tests.service.access.test_handlers import Handler
from tests.support import triggering_handlers
from tests.support.api import until
from tocsin import Worker

WORK_ID = "0f" * 16
KEY = f"red/receipt/work-{WORK_ID}"


async def test_a_viewer_cannot_test_guesses_of_the_input_against_a_key(teams):
    handler = await Handler.start(teams)
    first = (await handler.call("TriggerJob", name="receipt", work_id=WORK_ID)).run
    second = (await handler.call("TriggerJob", name="receipt", work_id=WORK_ID)).run
    assert first.idempotency_key == second.idempotency_key == KEY
    await teams.root.call("CancelRuns", names=[first.name])

    async def answers(role):
        user = await teams.user(role)
        return [
            await user.call("GetRun", name=second.name, search_repeats=True),
            await user.call("ListRuns", parent="red/receipt"),
            await user.call("ExportRuns", parent="red/receipt"),
        ]

    assert all(KEY in str(each) for each in await answers("operator:red"))
    viewed = await answers("viewer:red")
    assert all("red/receipt/manual-" in str(each) and WORK_ID not in str(each) for each in viewed)
    assert viewed[0].run.repeats == first.name


async def test_a_handler_does_not_get_the_key_of_a_run_that_it_only_keeps(teams):
    handler = await Handler.start(teams)
    timer = {"name": "red/receipt", "key": "k", "work_id": WORK_ID}
    await teams.root.call("TriggerJob", **timer)
    kept = (await handler.call("TriggerJob", **timer, keep_unfinished=True)).run
    assert (kept.kept, kept.idempotency_key) == (True, "")


@pytest.mark.slow
async def test_a_process_derives_keys_and_its_forks_do_not(teams, tmp_path):
    issued = await teams.admin.create_token("red-worker", ["worker:red"])
    credential = json.loads(teams.cluster.admin_file.read_text()) | {"token": issued.secret}
    (path := tmp_path / "red-worker.cred").write_text(json.dumps(credential))
    path.chmod(0o600)
    worker, calls = Worker(queues=["red"], credentials=path), []

    @worker.handler
    async def receipt(ctx, label):
        calls.append((label, ctx.idempotency_key))

    await teams.admin.apply_job("red/receipt", handler="receipt", queue="red", overlap="allow")
    for function in triggering_handlers.in_process, triggering_handlers.forking:
        name = function.__name__
        worker.add_handler(name, function, executor="process")
        await teams.admin.apply_job(f"red/{name}", handler=name, queue="red", retry_initial="1s")
        await teams.admin.trigger(f"red/{name}")
    stop = asyncio.Event()
    serving = asyncio.create_task(worker.serve(stop))
    try:
        await until(lambda: len(calls) == 6, within_s=90)
    finally:
        stop.set()
        await serving
    assert sorted(label for label, _ in set(calls)) == ["fork", "fork", "process", "process"]
