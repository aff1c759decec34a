"""A node turns away a flood of new connections, serves the established ones, and recovers."""

import asyncio
import contextlib
import resource
import socket
import sys
from types import SimpleNamespace

import pytest

from tests.support.cluster import ProcessCluster
from tocsin._transport import credentials
from tocsin._transport.addresses import split_address
from tocsin_node.leader.dispatch.returns import Returns
from tocsin_node.runtime.handshakes import STEP_S, Handshakes, Sinks, listeners
from tocsin_node.runtime.listening import listen
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch

linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares a port evenly")
NODE = """
from tocsin_node.__main__ import main
from tocsin_node.runtime import handshakes
handshakes.IDLE_PER_S = handshakes.BUSY_PER_S = 5
handshakes.HALVING = 2
handshakes.ALARM_AFTER_MS = handshakes.CALM_AFTER_MS = 500
main()
"""


class Port:
    """A limited port on virtual time."""

    def __init__(self):
        self.now_ms = self.sinks = self.passing = 0
        self.handshakes = Handshakes("n1", lambda: self.now_ms)

    def offer(self, per_s, seconds, *, busy=0.0, step_ms=100, loop_cpu_s=0.0):
        """Returns how many connections per second get through."""
        accepted = 0
        for _ in range(seconds * 1_000 // step_ms):
            self.now_ms += step_ms
            count, self.passing = divmod(self.passing + per_s * step_ms / 1e3 / (self.sinks + 1), 1)
            for _ in range(int(count)):
                self.handshakes.count()
            accepted += count
            self.sinks = self.handshakes.sinks_wanted(busy, loop_cpu_s)
        return accepted / seconds


@pytest.mark.parametrize(("per_s", "seconds", "busy"), [(450, 60, 0), (10, 60, 1), (100, 1, 1)])
def test_a_bearable_rate_is_not_limited(per_s, seconds, busy):
    port = Port()
    assert port.offer(per_s, seconds, busy=busy) == per_s
    assert (port.sinks, port.handshakes.alarms()) == (0, [])


def test_a_burst_ends_early_if_it_starves_the_loop():
    port = Port()
    assert port.offer(100, 1, step_ms=250) < 50
    assert port.offer(100, 10, step_ms=250) == pytest.approx(10, abs=1)


@pytest.mark.parametrize(("per_s", "loop_cpu_s"), [(100, 0.2), (28, 0)])
def test_a_late_loop_accepts_a_burst_that_is_not_the_cause(per_s, loop_cpu_s):
    port = Port()
    assert port.offer(per_s, 1, step_ms=250, loop_cpu_s=loop_cpu_s) == per_s
    assert port.sinks == 0


def test_the_holders_of_leases_get_through_after_a_change_of_leader():
    port = Port()
    assert port.offer(300, 1, step_ms=250) < 100  # they dial before the election
    port.handshakes.expect(300)
    port.offer(0, 1, step_ms=250)
    assert port.offer(300, 1, step_ms=250) == 300
    port.handshakes.expect(300)  # an election has several events
    assert port.offer(300, 1, step_ms=250) < 100


@pytest.mark.parametrize(("flood_s", "quiet_s"), [(5, 1), (0, 10)])
def test_a_change_of_leader_exempts_no_earlier_or_later_flood(flood_s, quiet_s):
    port = Port()
    if flood_s:
        port.offer(300, flood_s, step_ms=250)
    port.handshakes.expect(300)
    port.offer(0, quiet_s, step_ms=250)
    assert port.offer(300, 1, step_ms=250) < 100


def test_handshakes_that_lead_to_sessions_are_not_limited():
    port = Port()
    for _ in range(20):
        assert port.offer(80, 1, busy=1) == 80
        for _ in range(80):
            port.handshakes.refund()


@pytest.mark.parametrize("load", [{"busy": 1}, {"step_ms": 125}])
def test_a_busy_or_late_loop_lets_a_few_through_until_the_flood_ends(load):
    port = Port()
    port.offer(1_000, 9, **load)
    assert port.handshakes.alarms() == []
    assert port.offer(1_000, 60, **load) == pytest.approx(10, abs=1)
    assert len(port.handshakes.alarms()) == 1
    assert port.offer(1_000, 1) < 20  # one idle moment does not let the crowd in
    port.offer(0, 12)
    assert (port.sinks, port.handshakes.alarms()) == (0, [])


@pytest.mark.parametrize(("lasted_ms", "allowed_ms"), [(0, 10_000), (600_000, 160_000)])
def test_no_host_is_missing_while_it_may_have_been_turned_away(lasted_ms, allowed_ms):
    clock = SimpleNamespace(elapsed_ms=lambda: 0)
    returns = Returns(clock)
    assert not returns.awaits_host("queue", "host")
    returns.expect_unknown(lasted_ms)
    clock.elapsed_ms = lambda: allowed_ms - 1
    assert returns.awaits_host("queue", "host")
    clock.elapsed_ms = lambda: allowed_ms
    assert not returns.awaits_host("queue", "host")


async def connects(address, within_s):
    with socket.socket() as client, contextlib.suppress(TimeoutError, ConnectionResetError):
        client.setblocking(False)
        async with asyncio.timeout(within_s):
            await asyncio.get_running_loop().sock_connect(client, address)
        return True
    return False


@linux
@pytest.mark.parametrize("host", ["127.0.0.1", "[::]"])
async def test_sinks_take_their_share_and_keep_the_port_exclusive(host):
    async def connected(within_s):
        dials = (connects(("127.0.0.1", port), within_s) for _ in range(200))
        return sum(await asyncio.gather(*dials))

    (port,) = free_ports(1)
    with listen(f"{host}:{port}", backlog=500):
        (sinks,) = map(Sinks, listeners(port))
        sinks.resize(7)
        assert await connected(0.5) < 100
        with pytest.raises(OSError, match="in use"):
            listen(f"{host}:{port}")
        sinks.resize(0)
        assert await connected(30) == 200


@linux
def test_a_port_that_was_never_flooded_is_not_shared_with_another_server():
    (port,) = free_ports(1)
    with listen(f"127.0.0.1:{port}"):
        (sinks,) = map(Sinks, listeners(port))
        sinks.resize(0)
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("127.0.0.1", port), reuse_port=True).close()


@linux
@pytest.mark.parametrize("host", ["127.0.0.1", "[::]"])
def test_sinks_that_cannot_be_opened_are_logged_once_and_tried_again(host, caplog):
    (port,) = free_ports(1)
    with listen(f"{host}:{port}"):
        (sinks,) = map(Sinks, listeners(port))
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            sinks.resize(3)
            sinks.resize(3)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        (message,) = caplog.messages
        assert message.startswith(f"cannot limit new connections on port {port}: ")
        sinks.resize(3)
        assert len(list(listeners(port))) == 4
        sinks.resize(0)


@linux
async def test_a_flood_raises_an_alarm_and_spares_established_connections(tmp_path):
    scratch = Scratch(tmp_path, ["n1"], "", secured=True)
    cluster = ProcessCluster(scratch)
    address = split_address(credentials.read(scratch.credentials).endpoints["n1"])
    scratch.start("n1", ["-c", NODE, "--node", "n1", "-c", str(scratch.config), "--new-cluster"])

    async def is_calm():
        return not any("new connections" in each for each in (await client.cluster_status()).alarms)

    async def turns_away():
        connected = await asyncio.gather(*(connects(address, 0.3) for _ in range(100)))
        return sum(connected) < 50 and not await is_calm()

    try:
        async with cluster.client() as client:
            await cluster.leader(client)
            assert await is_calm()
            await cluster.until("most connections are turned away", turns_away)
            await client.apply_job("during", handler="work")
            await cluster.until("the alarm ends", is_calm)
        async with cluster.client() as newcomer:
            assert (await newcomer.get_job("during")).handler == "work"
    finally:
        scratch.stop()


@linux
async def test_a_node_without_the_limit_accepts_a_flood(tmp_path):
    scratch = Scratch(tmp_path, ["n1"], "limits: {throttle_connections: false}", secured=True)
    cluster = ProcessCluster(scratch)
    address = split_address(credentials.read(scratch.credentials).endpoints["n1"])
    scratch.start("n1", ["-c", NODE, "--node", "n1", "-c", str(scratch.config), "--new-cluster"])
    try:
        async with cluster.client() as client:
            await cluster.leader(client)
            for _ in range(6):
                assert all(await asyncio.gather(*(connects(address, 5) for _ in range(100))))
                await asyncio.sleep(2 * STEP_S)  # in which a limit would take effect
    finally:
        scratch.stop()
