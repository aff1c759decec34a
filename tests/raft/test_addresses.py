"""Links to peers by host name. The resolver is a table of loopback addresses."""

import asyncio
import socket
import threading

import pytest

from tests.support.raft import FAST, EngineCluster, until
from tocsin_node.raft import _dialer, transport
from tocsin_node.raft._dialer import Dialer, Unreachable
from tocsin_node.security import certs


@pytest.fixture(autouse=True)
def dns(monkeypatch):
    records, real = {}, socket.getaddrinfo

    def resolve(host, port, *_, **__):
        found = [host] if host.startswith("127.") else records.get(host)
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [real(ip, port, type=socket.SOCK_STREAM)[0] for ip in found]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(_dialer, "RESOLVE_PERIOD_S", 0)
    return records


class NamedCluster(EngineCluster):
    def __init__(self, folder):
        super().__init__(folder, 3, FAST)
        self.ports = {node: address.rpartition(":")[2] for node, address in self.peers.items()}
        self.peers = {node: f"{node}.example:{port}" for node, port in self.ports.items()}
        self.tls = certs.create(folder / "certs", "c1", list(self.peers))

    async def start_on(self, node, ip):
        self.members[node] = self.make(node, tls=self.tls[node], cluster_id="c1")
        await self.members[node].engine.start(listen=f"{ip}:{self.ports[node]}")

    def linked(self):
        member = self.members["n2"]
        return member.transport.is_linked(member.engine.members["n1"])


@pytest.fixture
async def named(tmp_path):
    cluster = NamedCluster(tmp_path)
    yield cluster
    await cluster.stop()


async def test_a_name_may_resolve_late_and_change(named, dns):
    await named.start_on("n1", "127.0.0.1")
    await named.start_on("n2", "127.0.0.1")
    assert not named.linked()
    dns["n1.example"] = ["127.0.0.1"]
    await until(named.linked)
    await named.stop("n1")
    await until(lambda: not named.linked())
    await named.start_on("n1", "127.0.0.2")
    dns["n1.example"] = ["127.0.0.2"]
    await until(named.linked)


async def test_warnings_name_each_unreachable_peer_and_the_reason(named, dns, caplog, monkeypatch):
    monkeypatch.setattr(transport, "UNLINKED_WARNING_S", 0.05)
    dns["n3.example"] = ["127.0.0.2", "127.0.0.3"]
    await named.start_on("n2", "127.0.0.1")  # n2 dials n1, and waits for n3 to dial
    expected = {
        f"n2: no link to node n1 at {named.peers['n1']}: cannot resolve n1.example: unknown name",
        f"n2: no link to node n3 at {named.peers['n3']}: 127.0.0.2: Connection refused; "
        "127.0.0.3: Connection refused",
    }
    await until(
        lambda: expected <= {r.getMessage() for r in caplog.records if r.levelname == "WARNING"}
    )


async def test_a_peer_that_was_linked_between_two_checks_is_not_reported(named, dns, monkeypatch):
    checks, due, diagnosed, sleep = [], asyncio.Event(), [], asyncio.sleep

    async def controlled_sleep(seconds):
        if seconds != transport.UNLINKED_WARNING_S or due.is_set():
            checks.append(seconds)
            return await sleep(seconds)
        return await due.wait()

    async def diagnose(own, peer):
        diagnosed.append((own.id, peer.id))
        return "down"

    monkeypatch.setattr(transport, "UNLINKED_WARNING_S", 3_600)
    monkeypatch.setattr(transport, "LOG_PERIOD_S", 7_200)
    monkeypatch.setattr(transport, "diagnose_link", diagnose)
    monkeypatch.setattr(asyncio, "sleep", controlled_sleep)
    dns["n1.example"] = ["127.0.0.1"]
    await named.start_on("n2", "127.0.0.1")
    await named.start_on("n1", "127.0.0.1")
    await until(named.linked)
    await named.stop("n1")
    await until(lambda: not named.linked())
    due.set()
    await until(lambda: checks.count(3_600) == 2)
    assert diagnosed == [("n2", "n3")]


async def connected_ip(dialer):
    with await dialer.connect() as sock:
        return sock.getpeername()[0]


async def test_silent_and_refusing_records_do_not_block_a_live_one(dns, monkeypatch):
    monkeypatch.setattr(_dialer, "CONNECT_TIMEOUT_S", 3600)
    dns["peer.example"] = ["127.0.0.2", "127.0.0.3", "127.0.0.1"]
    with socket.create_server(("127.0.0.1", 0)) as live:
        port = live.getsockname()[1]
        # A listener with a full backlog drops further connection attempts silently.
        with (
            socket.create_server(("127.0.0.2", port), backlog=0),
            socket.create_connection(("127.0.0.2", port)),
        ):
            async with asyncio.timeout(20):
                assert await connected_ip(Dialer("peer.example", port)) == "127.0.0.1"
            monkeypatch.setattr(_dialer, "CONNECT_TIMEOUT_S", 0.05)
            with pytest.raises(Unreachable, match="no response"):
                await Dialer("127.0.0.2", port).connect()


async def test_records_take_turns_and_outlast_a_dns_outage(dns):
    dns["peer.example"] = ["127.0.0.1", "127.0.0.2"]
    with socket.create_server(("127.0.0.1", 0)) as first:
        port = first.getsockname()[1]
        with socket.create_server(("127.0.0.2", port)):
            dialer = Dialer("peer.example", port)
            assert await connected_ip(dialer) == "127.0.0.1"
            dns.clear()
            assert await connected_ip(dialer) == "127.0.0.2"


def test_a_lookup_that_hangs_is_shared_and_does_not_delay_the_stop(monkeypatch):
    answer, asked, answered = threading.Event(), [], []

    def resolve(*_, **__):
        asked.append(threading.current_thread())
        answered.append(answer.wait(20))
        return []

    async def dial():
        calls = [asyncio.create_task(Dialer("gone.test", 1).connect()) for _ in range(3)]
        await until(lambda: asked)
        return calls

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    asyncio.run(dial())
    answer.set()
    asked[0].join()
    assert answered == [True]
