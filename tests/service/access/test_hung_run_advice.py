"""A team runs the command that the stall of its hung run prints. The next run then starts."""

import asyncio
import shlex

import pytest
from click.testing import CliRunner

from tests.support.advice import advised
from tests.support.api import DEADLINE_S, until
from tocsin import Worker
from tocsin.cli import cli
from tocsin_node.leader.blocked import progress

pytestmark = pytest.mark.slow


async def test_a_team_finishes_its_hung_run(teams, tmp_path, monkeypatch):
    async def tocsin(line, credential=tmp_path / "shop-editor.cred"):
        words = [*shlex.split(line.removeprefix("tocsin ")), "--credentials", str(credential)]
        done = await asyncio.to_thread(CliRunner().invoke, cli, words)
        assert done.exit_code == 0, done.output
        return done.stdout.strip()

    async def work(ctx):
        calls.append(ctx.run)
        if len(calls) == 1:
            await asyncio.Event().wait()

    monkeypatch.setattr(progress, "FLOOR_MS", 300)
    await tocsin(f"access onboard shop --dir {tmp_path}", teams.cluster.admin_file)
    await tocsin("job create shop/a --handler work --queue shop --overlap queue_all")
    runs = [await tocsin("job trigger shop/a -o name") for _ in range(2)]
    calls, worker = [], Worker(queues=["shop"], credentials=tmp_path / "shop-worker.cred")
    worker.add_handler("work", work)
    async with asyncio.timeout(3 * DEADLINE_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.serve())
        await until(lambda: calls)
        printed = ""
        while "held up later work" not in printed:
            printed = await tocsin("job get shop/a")
        assert calls == runs[:1]
        await tocsin(advised(printed, "job repair") + " --yes")
        await until(lambda: sorted(calls[1:]) == sorted(runs))
        worker.drain()
