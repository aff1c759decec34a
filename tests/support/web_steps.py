"""A node with a failed run, and steps that run its commands and read its pages."""

import asyncio
import html

import pytest
from click.testing import CliRunner

from tests.support.api import DEADLINE_S
from tests.support.web_cluster import web_cluster, working
from tocsin import Job, Permanent, Snooze, Worker
from tocsin.cli import cli
from tocsin_node.service import _scans


@pytest.fixture
async def web(tmp_path, monkeypatch):
    """`red/extract` has failed, and a worker on the queue `red` offers `new`."""
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)  # never answer from an earlier scan
    monkeypatch.setattr(_scans, "WAIT_S", DEADLINE_S)
    async with web_cluster(tmp_path, secured=True) as web:
        worker = Worker(credentials=web.cluster.admin_file, queues=["red"])
        worker.handler("new")(lambda ctx: None)

        @worker.handler
        def broken(ctx):
            raise Permanent("no")

        @worker.handler
        def later(ctx):
            raise Snooze("1h")

        async with working(worker):
            await web.client.create_job(Job(name="red/extract", handler="broken", queue="red"))
            await ended(web, await web.client.trigger("red/extract"))
            yield web


async def ended(web, run):
    async with asyncio.timeout(DEADLINE_S):
        while not (run := await web.client.get_run(run.name)).end_time:
            await asyncio.sleep(0.02)
    return run


async def tocsin(web, line, *, user=None, code=0, stdin=None):
    file = web.credential_file(user) if user else web.cluster.admin_file
    arguments = [*line.split(), "--credentials", str(file)]
    result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=stdin)
    assert result.exit_code == code, result.output
    return result.output


async def page(web, path, body=None):
    response = await web.http(path, body)
    assert response.status == 200, response.content[-1500:]
    return html.unescape(response.content.decode())
