"""A team's handlers trigger its jobs when the worker's credential is only on the command line."""

import asyncio
import json
import os
import sys

from tests.support.access import teams
from tests.support.async_waiting import until
from tocsin import AsyncClient

__all__ = ["teams"]

APP = """
from tocsin import Client, Worker

worker = Worker(app="billing")

@worker.job(overlap="allow")
def receipt(order: str):
    open(f"sent-{order}", "a").write("x")

@worker.job
def in_thread():
    receipt.trigger("thread")
    with Client() as client:
        client.trigger("receipt", args={"order": "client"})

@worker.job(executor="process")
def in_process():
    receipt.trigger("process")
"""


async def test_handlers_need_no_setup(teams, tmp_path):
    folder = tmp_path / "app"
    folder.mkdir()
    (folder / "billing.py").write_text(APP)
    for role in ("worker", "editor"):
        issued = await teams.admin.create_token(f"red-{role}", [f"{role}:red"])
        credential = json.loads(teams.cluster.admin_file.read_text()) | {"token": issued.secret}
        (folder / role).write_text(json.dumps(credential))
        (folder / role).chmod(0o600)
    env = {name: value for name, value in os.environ.items() if not name.startswith("TOCSIN_")}

    async def tocsin(role, *arguments):
        command = sys.executable, "-m", "tocsin", *arguments, "--credentials", role
        return await asyncio.create_subprocess_exec(*command, cwd=folder, env=env)

    assert await (await tocsin("editor", "job", "sync", "billing:worker")).wait() == 0
    worker = await tocsin("worker", "worker", "run", "billing:worker")
    try:
        async with AsyncClient(credentials=folder / "editor") as client:
            runs = await client.trigger_many(["in_thread", "in_process"])
            await runs.wait(60, check=True)
        await until(lambda: len(list(folder.glob("sent-*"))) == 3)
    finally:
        worker.terminate()
        await worker.wait()
    sent = {path.name: path.read_text() for path in folder.glob("sent-*")}
    assert sent == {"sent-thread": "x", "sent-client": "x", "sent-process": "x"}
