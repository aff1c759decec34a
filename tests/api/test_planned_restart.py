"""A stopping leader hands over first, and every node reports whether its standbys are back."""

import asyncio

import pytest

from tests.support import api
from tests.support.access import greeting
from tocsin.v1 import cluster_pb2, worker_pb2
from tocsin_node import server as server_module
from tocsin_node.raft import _leader_transfer
from tocsin_node.raft import engine as engine_module
from tocsin_node.shards.control import founding
from tocsin_node.shards.process.host import HostState

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_module, "HANDOVER_TIMEOUT_S", 15.0)  # for a busy machine
    async with api.running(api.config(tmp_path, 3)) as running:
        yield running


async def hold(cluster, counts):
    """Makes the nodes report these numbers of standbys, and waits until all know them."""
    engines = [server.group.engine for server in cluster.servers.values()]
    for engine in engines:
        engine.count_standbys = lambda count=counts[engine.node_id]: count
    await api.until(
        lambda: all(
            peer.fitness and peer.fitness.standbys == counts[peer.id]
            for engine in engines
            for peer in engine.peer_status()
        )
    )


async def test_a_stopping_leader_has_a_successor_before_it_stops_anything(cluster, monkeypatch):
    old = await cluster.leader()
    server, leaders = cluster.servers[old], []
    stop = server.guard.stop
    monkeypatch.setattr(
        server.guard, "stop", lambda: (leaders.append(server.group.engine.leader_id), stop())
    )
    await cluster.stop_node(old)
    assert leaders == [await cluster.leader()]


@pytest.mark.parametrize("best", [0, 1])
async def test_the_successor_has_most_standbys_even_if_it_answers_last(cluster, monkeypatch, best):
    monkeypatch.setattr(_leader_transfer, "PREFERENCE_S", 10.0)
    old, wanted = await cluster.leader(), (await cluster.followers())[best]
    await hold(cluster, dict.fromkeys(cluster.servers, 40) | {wanted: 600})
    handlers = cluster.servers[wanted].group.engine._parts.core.handlers
    answer, loop = handlers["ping"], asyncio.get_running_loop()
    handlers["ping"] = lambda *ping: loop.call_later(0.1, answer, *ping)
    await cluster.stop_node(old)
    assert await cluster.leader() == wanted


async def test_a_silent_peer_with_most_standbys_does_not_prevent_the_handover(cluster, caplog):
    old, (silent, other) = await cluster.leader(), await cluster.followers()
    await hold(cluster, {old: 600, silent: 600, other: 0})
    cluster.servers[silent].group.engine._parts.core.handlers["ping"] = lambda *ping: None
    await cluster.stop_node(old)
    assert await cluster.leader() == other
    assert "without a leadership transfer" not in caplog.text


async def test_a_standby_is_counted_and_does_not_delay_the_stop(cluster, monkeypatch):
    monkeypatch.setattr(server_module, "STOP_GRACE_S", 15.0)
    node_id = (await cluster.followers())[0]
    stubs = cluster.stubs[node_id]
    stream = stubs.workers.Standby(worker_pb2.StandbyRequest(hello=greeting("red")))
    await stream.read()
    assert (await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest())).standby_count == 1
    stopping = asyncio.create_task(cluster.stop_node(node_id))
    done, _ = await asyncio.wait([stopping], timeout=10)
    await stopping
    assert done


async def test_the_first_shard_restarts_the_leader_after_a_bounded_wait_for_standbys(cluster):
    old = await cluster.leader()
    replica = cluster.servers[old].group.replica
    loop = founding.Founding(replica, None, None)
    hosts = {each: HostState(each != old, False, None, each != old) for each in cluster.servers}
    for waited_s, reason in (0, "redialling"), (55, f"{old} is restarting"):
        assert await cluster.leader() == old
        loop._since_s[1] = replica.clock.elapsed_ms() / 1_000 - waited_s
        with pytest.raises(founding._Waiting, match=reason):
            await loop._supervise(hosts, 0)
    assert await cluster.leader() != old


async def test_a_node_awaits_its_standbys_for_as_long_as_workers_take_to_redial(cluster):
    async def status(node_id):
        found = await cluster.stubs[node_id].cluster.GetStatus(cluster_pb2.GetStatusRequest())
        assert not [text for text in (*found.alarms, *found.warnings) if "standby" in text]
        return found.standby_count, found.standby_coverage, found.awaits_standbys

    assert await status("n1") == (0, 1.0, False)  # a small fleet
    await hold(cluster, {"n1": 1_500, "n2": 5_940, "n3": 6_000})
    assert await status("n1") == (1_500, 0.25, True)
    assert await status("n2") == (5_940, 0.99, False)
    engine, now_s = cluster.servers["n1"].group.engine, asyncio.get_running_loop().time()
    engine.started_s = now_s - 100
    assert await status("n1") == (1_500, 0.25, True)
    engine.started_s = now_s - 130
    assert await status("n1") == (1_500, 0.25, False)
