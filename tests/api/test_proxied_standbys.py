"""A worker that cannot reach the nodes' own addresses gets its standbys, and gets them back."""

# ruff: noqa: F811

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from tests.api.test_failover import net  # noqa: F401
from tests.api.test_paces import connections  # noqa: F401
from tests.api.test_standbys import only_calls, open_links  # noqa: F401
from tests.support.api import until
from tests.support.async_waiting import until as eventually
from tocsin import Worker
from tocsin.v1.cluster_pb2 import GetStatusRequest
from tocsin.worker._link import _standbys
from tocsin_node.config._sections import WorkersConfig
from tocsin_node.runtime.ports import free_ports

pytestmark = pytest.mark.slow


@pytest.fixture
async def start(net, connections, only_calls, monkeypatch):
    """Starts a worker, and returns its standbys once it has `count`, as many as it may."""
    monkeypatch.setattr(_standbys, "ACCEPT_WITHIN", 1.0)
    net.firewalled, tasks = True, []

    async def start(endpoints, count, *, is_set=True):
        worker = Worker(endpoints, proxy_connections=count if is_set else None)
        worker.add_handler("work", lambda context: None)
        tasks.append(asyncio.create_task(worker.serve()))
        await until(lambda: connections and len(connections[0].standbys.nodes) == count)
        return connections[0].standbys

    yield start
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def set_proxy_standbys(net, value):
    for server in net.cluster.servers.values():
        replica = server.group.replica
        replica.config = replace(replica.config, workers=WorkersConfig(proxy_standbys=value))


async def until_warned(net, remedy):
    """Waits for the leader's warning with this remedy, or for none."""
    stubs = net.cluster.stubs[await net.cluster.leader()]

    async def is_shown():
        warnings = (await stubs.cluster.GetStatus(GetStatusRequest())).warnings
        if remedy is None:
            return not warnings
        return any("100% of the workers (1 of 1)" in each and remedy in each for each in warnings)

    await eventually(is_shown)


async def test_the_clusters_setting_adds_and_removes_a_running_workers_connection(
    net, start, connections
):
    address = await net.proxy(await net.cluster.leader(), *await net.cluster.followers())
    held = await start([address], 2, is_set=False)
    await until_warned(net, "set workers.proxy_standbys: true")
    held._backoff = _standbys.BACKOFF_MAX

    set_proxy_standbys(net, "true")
    await until(lambda: set(held.nodes.values()) == set(net.cluster.servers))
    await until(lambda: net.sockets[address] == 3)
    await until_warned(net, None)

    set_proxy_standbys(net, "false")
    await until(lambda: net.sockets[address] == 2)


async def test_a_relayed_session_moves_to_the_leader_and_keeps_its_standbys(
    net, start, connections
):
    set_proxy_standbys(net, "true")
    address = await net.proxy(*await net.cluster.followers(), await net.cluster.leader())
    held = await start([address], 3, is_set=False)
    links = set(held.nodes)
    await until(lambda: not (net.relays() or connections[0]._policy.is_relayed))
    assert set(held.nodes) == links
    await until(lambda: net.sockets[address] == 3)


async def test_a_workers_own_limit_outranks_the_clusters(net, start, connections):
    set_proxy_standbys(net, "true")
    leader = await net.cluster.leader()
    held = await start([await net.proxy(leader, *await net.cluster.followers())], 2)
    await until(lambda: held._backoff > 1)  # two rounds have ended
    assert len(held.nodes) == 2
    await until_warned(net, "TOCSIN_PROXY_CONNECTIONS")


async def test_a_sticky_load_balancer_soon_gets_one_dial_a_round(
    net, start, connections, monkeypatch
):
    monkeypatch.setattr(_standbys, "REST_FACTOR", 0)
    set_proxy_standbys(net, "true")
    leader = await net.cluster.leader()
    held = await start([await net.proxy(leader)], 1, is_set=False)
    await until(lambda: held._backoff > 1)
    with mock.patch.object(held._pool, "spare_link", wraps=held._pool.spare_link) as dial:
        backoff = held._backoff
        await until(lambda: held._backoff > backoff)
    assert dial.call_count == 1
    await until_warned(net, "no affinity by client address")


async def test_nodes_own_ports_take_no_turns_from_the_load_balancer(net, start, monkeypatch):
    """A shard's pool has the home shard's ports, although a firewall may close them."""
    monkeypatch.setattr(_standbys, "REST_FACTOR", 0)
    set_proxy_standbys(net, "true")
    proxy = await net.proxy(await net.cluster.leader())
    held = await start([proxy], 1, is_set=False)
    await until(lambda: held._backoff > 1)
    closed = [f"127.0.0.1:{port}" for port in free_ports(3)]
    home = mock.Mock(nodes={each: each for each in closed}, _learned=set(closed))

    with mock.patch.object(held._pool, "spare_link", wraps=held._pool.spare_link) as dial:
        held._pool.follow(home, None)
        backoff, wasted = held._backoff, held._wasted_dials
        await until(lambda: held._backoff > backoff)
    first, *others = [call.args[1] for call in dial.call_args_list]
    assert (first, others) == (proxy, closed)
    assert held._wasted_dials == wasted + 1


async def test_a_node_that_returns_gets_its_share(net, start, connections, monkeypatch):
    leader, (other, returning) = await net.cluster.leader(), await net.cluster.followers()
    voters = dict(net.cluster.config.api_addresses())
    address = voters.pop(returning)
    monkeypatch.setattr(net.cluster.servers[leader].standbys, "_usable_voters", lambda: voters)
    held = await start([await net.proxy(leader, other, returning)], 2)
    assert set(held.nodes.values()) == {leader, other}

    voters[returning] = address
    await until(lambda: set(held.nodes.values()) == {leader, returning})
    await until(lambda: len(open_links(connections[0])) == 2)


async def test_a_lost_standby_ends_the_wait_for_one_that_had_no_room(net, start):
    leader, followers = await net.cluster.leader(), await net.cluster.followers()
    held = await start([await net.proxy(leader, *followers)], 2)
    await until(lambda: held._opening is None)
    held._backoff = _standbys.BACKOFF_MAX
    await until(lambda: held._opening)

    before = set(held.nodes)
    for follower in followers:
        net.cluster.servers[follower].group.dispatcher.standbys.keep_only(0)
    await until(lambda: len(held.nodes) == 2 and set(held.nodes) != before)


async def test_a_tunnel_to_each_node_gives_a_standby_on_each(net, start):
    held = await start([await net.proxy(each) for each in net.cluster.servers], 3)
    assert set(held.nodes.values()) == set(net.cluster.servers)


async def test_a_connection_that_replaced_the_sessions_own_is_not_kept(net, start, connections):
    address = await net.proxy(await net.cluster.leader(), *await net.cluster.followers())
    await start([address], 2)
    pool = connections[0]._pool

    async def replace():
        pool._retire(address)  # as after another call has timed out during the session's dial
        pool.leader = address
        return pool._link(address)

    extra = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(replace(), pool._owner[1]))
    await until(lambda: extra not in (*pool._links.values(), *pool._retired))
    assert len(open_links(connections[0])) == 2
