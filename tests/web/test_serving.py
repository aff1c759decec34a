"""The web process: supervision, `tocsin web`, TLS and the limit on calls."""

import asyncio
import os
import re
import signal
import ssl
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace

import pytest
from click.testing import CliRunner

from tests.support.api import config, free_address
from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tests.support.web_cluster import web_cluster, with_web
from tocsin._transport.addresses import split_address
from tocsin._transport.channel import Pool
from tocsin._transport.credentials import SERVER_NAME
from tocsin._transport.retry import Failure
from tocsin.cli import cli
from tocsin.v1 import access_pb2
from tocsin_node.config import load
from tocsin_node.runtime.listening import listen
from tocsin_node.security import certs
from tocsin_node.verify.scratch import Scratch
from tocsin_node.web.backend import Backend
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings


async def connects(address, **tls):
    try:
        _, writer = await asyncio.open_connection(*split_address(address), **tls)
    except OSError:
        return False
    writer.transport.abort()
    return True


async def logged(scratch, name, pattern, count=1):
    async def matches():
        return re.findall(pattern, scratch.tail(name, 200))[count - 1 :]

    await ProcessCluster(scratch).until(pattern, matches)
    return (await matches())[0]


async def test_a_node_restarts_its_web_process_and_takes_it_along(tmp_path):
    scratch = Scratch(tmp_path, ["n1"], SETTINGS)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    address, started = load(scratch.config, env={}).node("n1").web_address, r"dashboard.* pid (\d+)"

    async def closed():
        return not await connects(address)

    try:
        with listen(address):
            scratch.start_node("n1")
            await logged(scratch, "n1", "is down")
            async with ProcessCluster(scratch).client() as client:
                assert "in use" in " ".join((await client.cluster_status("n1")).alarms)
        os.kill(int(await logged(scratch, "n1", started)), signal.SIGKILL)
        await logged(scratch, "n1", started, 2)
        assert await connects(address)
        scratch.kill("n1")
        await ProcessCluster(scratch).until("the web process ends", closed)
    finally:
        scratch.stop()


@pytest.mark.parametrize("can_listen", [True, False])
def test_a_web_process_ends_quietly_if_its_node_died_while_it_started(tmp_path, can_listen):
    path = Scratch(tmp_path, ["n1"], SETTINGS).config
    path.write_text(with_web(path.read_text()))
    address = load(path, env={}).node("n1").web_address
    unread, to_node = os.pipe()
    os.close(unread)
    with open(to_node) as stdout, nullcontext() if can_listen else listen(address):
        ended = subprocess.run(
            [sys.executable, "-m", "tocsin_node.web", path, "n1", tmp_path / "data", "INFO"],
            input=b"",
            stdout=stdout,
            stderr=subprocess.PIPE,
            timeout=PATIENCE_S,
            check=False,
        )
    assert (ended.stderr.decode(), ended.returncode) == ("", 0 if can_listen else 1)


async def test_tocsin_web_prints_a_login_link(tmp_path):
    scratch, address = Scratch(tmp_path, ["n1"], "", secured=True), free_address()
    try:
        scratch.start("web", ["-m", "tocsin", "web", "--listen", address])
        await logged(scratch, "web", rf"http://{address}/login#\S{{32}}")
        assert await connects(address)
    finally:
        scratch.stop()
    assert scratch.dead() == {"web": 0}


@pytest.mark.parametrize("options", [["--host", "cron.example"], ["--listen", "nonsense"]])
def test_tocsin_web_refuses_unsafe_or_invalid_options(tmp_path, options):
    path = Scratch(tmp_path, ["n1"], "").config
    assert CliRunner().invoke(cli, ["web", "-c", str(path), *options]).exit_code == 2


async def test_browsers_and_workers_each_get_their_certificate(tmp_path):
    own = certs.node_files(config(tmp_path / "other", secured=True).certs_dir, "n1")
    async with web_cluster(tmp_path, secured=True) as web:
        settings = replace(Settings.of_node(web.config, "n1"), listen=free_address(), tls=True)
        trusted = {"127.0.0.1": own.ca, SERVER_NAME: web.config.certs_dir / "ca.crt"}
        async with serving(replace(settings, browser_certificate=(own.cert, own.key))):
            for name, ca in trusted.items():
                context = ssl.create_default_context(cafile=ca)
                assert await connects(settings.listen, ssl=context, server_hostname=name)


async def test_at_most_16_calls_are_in_flight_each_with_its_own_token(monkeypatch):
    active, counts = [], []

    async def call(pool, method, request, *rest, **options):
        active.append(request)
        await asyncio.sleep(0)
        counts.append(len(active))
        active.pop()
        return dict(pool._metadata())["authorization"]

    monkeypatch.setattr(Pool, "attempt", call)
    backend = Backend(Settings(endpoints={"n1": free_address()}, listen=""))
    calls = (backend.call(str(number), access_pb2.WhoAmIRequest()) for number in range(50))
    assert await asyncio.gather(*calls) == [f"Bearer {number}" for number in range(50)]
    assert max(counts) == 16


async def test_throttled_tokens_do_not_delay_a_valid_one(monkeypatch):
    async def call(pool, *arguments, **options):
        if dict(pool._metadata())["authorization"] == "Bearer valid":
            return "answer"
        return Failure("n1", "", "RESOURCE_EXHAUSTED", "OVERLOADED", retry_after=1)

    monkeypatch.setattr(Pool, "attempt", call)
    backend = Backend(Settings(endpoints={"n1": free_address()}, listen=""))
    request = access_pb2.WhoAmIRequest()
    throttled = [asyncio.create_task(backend.call("wrong", request)) for _ in range(20)]
    await asyncio.sleep(0)
    assert await backend.call("valid", request) == "answer"
    assert all(task.cancel() for task in throttled)
