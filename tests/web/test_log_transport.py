"""How clients and members reach the web ports: tunnels, load balancers and silent hosts."""

import asyncio
import contextlib
import itertools
from dataclasses import replace

import pytest

from tests.support.api import DEADLINE_S, until
from tests.web.test_logs import LOG, RUN, append, site  # noqa: F401
from tocsin import AsyncClient, ConfigError
from tocsin._transport import credentials, web
from tocsin._transport.addresses import split_address
from tocsin_node.runlogs import calls, cluster
from tocsin_node.web import logs

# ruff: noqa: F811 - the fixture is imported


@contextlib.asynccontextmanager
async def listening(handle, address="127.0.0.1:0"):
    writers = []

    async def serve(reader, writer):
        writers.append(writer)
        with contextlib.suppress(OSError), contextlib.closing(writer):
            await handle(reader, writer)

    server = await asyncio.start_server(serve, address.rpartition(":")[0], address.split(":")[1])
    try:
        yield "{}:{}".format(*server.sockets[0].getsockname())
    finally:
        server.close()
        for writer in writers:
            writer.close()


def recorder(received):
    async def handle(reader, writer):
        received.append(await reader.read(65536))
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

    return handle


async def silent(reader, writer):
    await reader.read()


def balancer(*targets):
    """Passes connections to each target in turn. None stands for a silent host."""
    turns = itertools.cycle(targets)

    async def copy(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    async def handle(reader, writer):
        if (target := next(turns)) is None:
            await silent(reader, writer)
            return
        far_reader, far_writer = await asyncio.open_connection(*split_address(target))
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    return handle


async def read(client):
    async with asyncio.timeout(DEADLINE_S):
        return b"".join([bytes(chunk) async for chunk in client.read_log(RUN)])


@pytest.fixture
def no_timeouts(monkeypatch):
    """Makes any wait for a silent host outlast the test."""
    monkeypatch.setattr(web, "CONNECT_TIMEOUT_S", 600)
    monkeypatch.setattr(calls, "MEMBER_TIMEOUT_S", 600)


async def test_another_program_on_a_web_port_receives_no_token(site):
    await site.stop_web("n1")
    received = []
    async with listening(recorder(received), site.config.node("n1").web_address):
        await append(site, 0, b"private", last=True, node="n2")
        assert await site.read(RUN) == b"private"
    assert received
    assert not [data for data in received if b"Bearer" in data]


async def test_plain_http_needs_a_loopback_url_from_the_user(site, monkeypatch, caplog):
    await append(site, 0, b"private", last=True)
    received = []
    async with listening(recorder(received)) as address:
        monkeypatch.setenv("TOCSIN_WEB_URLS", f"http://{address}")
        assert await site.read(RUN) == b""
    assert site.token.encode() in received[-1]
    assert "cannot read the full log" in caplog.text
    for bad in ("localhost:7104", "ftp://a.example", "http://a.example:7104", "https://a:0x"):
        monkeypatch.setenv("TOCSIN_WEB_URLS", bad)
        with pytest.raises(ConfigError, match="TOCSIN_WEB_URLS"):
            await site.read(RUN)


async def test_a_load_balancer_needs_no_web_hosts_and_may_pick_a_silent_host(
    no_timeouts, site, monkeypatch
):
    await append(site, 0, b"whole", last=True)
    async with listening(balancer(None, site.config.node("n2").web_address)) as address:
        # 127.1 is this machine, but not a name that the nodes know.
        monkeypatch.setenv("TOCSIN_WEB_URLS", f"https://{address.replace('.0.0.', '.')}")
        site.client.timeout = 600
        assert await read(site.client) == b"whole"


async def test_a_silent_member_delays_neither_reads_nor_uploads(no_timeouts, site, monkeypatch):
    await append(site, 0, b"one ")
    monkeypatch.setattr(cluster, "PUT_PATIENCE_S", 0.1)
    lost, other = (node for node in site.servers if site.logs_on(node))
    await site.stop_web(lost)
    own = credentials.read(site.cluster.admin_file)
    first = replace(own, web=(site.config.node(lost).web_url,))
    credentials.write(site.folder / "first.cred", first)
    async with (
        listening(silent, site.config.node(lost).web_address),
        AsyncClient(credentials=site.folder / "first.cred", timeout=600) as client,
    ):
        await append(site, 4, b"two", node=other)
        assert await read(client) == b"one two"


async def test_followers_of_a_quiet_log_share_their_polls(site, monkeypatch):
    await append(site, 0, b"one")
    polls, surveys = [], []
    holding, read_page = cluster.Store.holding, cluster.ClusterLogs.read

    async def counted_read(self, token, at):
        polls.append(at)
        return await read_page(self, token, at)

    async with contextlib.AsyncExitStack() as held:
        for _ in range(20):
            await held.enter_async_context(site.open(f"{LOG}&follow=1&format=events&offset=3"))
        monkeypatch.setattr(cluster, "POLL_S", 600)
        monkeypatch.setattr(logs, "POLL_S", 0.01)
        monkeypatch.setattr(cluster.ClusterLogs, "read", counted_read)
        monkeypatch.setattr(
            cluster.Store, "holding", lambda *call: surveys.append(call) or holding(*call)
        )
        await until(lambda: len(polls) >= 100)
    assert len(surveys) <= 6


async def test_a_text_follow_that_a_proxy_cut_resumes_at_its_offset(site):
    await append(site, 0, b"one ")
    async with site.open(f"{LOG}&follow=1") as response:
        before = await anext(aiter(response.stream))
    await append(site, 4, b"two", last=True)
    after = await site.http(f"{LOG}&follow=1&offset={len(before)}")
    assert before + after.content == b"one two"
