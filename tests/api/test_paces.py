"""Paced workers over gRPC: their connections, their other calls, and a leader that goes silent."""

# ruff: noqa: F811

import asyncio
from types import SimpleNamespace

import pytest

from tests.api.test_failover import complete_runs, net, working  # noqa: F401 - a fixture
from tests.scheduler_sim.pacing import paced
from tests.support.api import config, running, until
from tocsin._transport.channel import Pool, Router, _pool, resolve
from tocsin.worker._capture import _logs
from tocsin.worker._lease import Lease
from tocsin.worker._link._connection import Connection
from tocsin.worker._pace import Pace


@pytest.fixture
def connections(monkeypatch):
    found = []
    monkeypatch.setattr(Connection, "start", lambda self: found.append(self))  # noqa: PLW0108
    return found


async def resting(cluster):
    sessions = cluster.servers[await cluster.leader()].group.dispatcher.sessions
    await until(lambda: any(each.resting for each in sessions))


async def test_a_resting_worker_without_standbys_keeps_one_channel_and_suspects_nothing(
    net, connections, monkeypatch
):
    monkeypatch.setattr(Connection, "stand_by", lambda *_: None)
    searched, real = [], _pool.find_successor
    monkeypatch.setattr(_pool, "find_successor", lambda *given: searched.append(1) or real(*given))
    follower = net.cluster.config.api_addresses()[(await net.cluster.followers())[0]]
    with paced(interval_s=30, return_s=1):
        async with working([follower]) as client:
            (connection,) = connections
            await until(lambda: len(connection._pool._links) == 1 and connection._policy._is_idle())
            searched.clear()
            await resting(net.cluster)
            assert not searched
            await complete_runs(client)


async def test_a_paced_worker_searches_for_the_leader_once_an_answer_is_overdue(net):
    leader = await net.cluster.leader()
    with paced(interval_s=1, return_s=1):
        async with working(list(net.cluster.config.api_addresses().values())) as client:
            net.silent.add(leader)
            await net.depose(leader)
            await complete_runs(client)


async def test_a_paced_worker_looks_up_members_only_when_they_have_changed(tmp_path, monkeypatch):
    lookups, real = [], Pool.discover
    monkeypatch.setattr(Pool, "discover", lambda pool: lookups.append(pool) or real(pool))
    async with running(config(tmp_path, secured=True)) as cluster:
        router = Router(resolve(None, cluster.admin_file))
        for index, count in (0, 0), (7, 1), (None, 2):
            router.endpoints.follow_members(index)
            await router.endpoints._poll_members()
            assert lookups.count(router.endpoints) == count
        await router.close()


async def test_the_log_uploader_sleeps_between_logs_and_stops_polling_for_members():
    indexes = []
    endpoints = SimpleNamespace(
        follow_members=indexes.append, close_unused=lambda: asyncio.sleep(0)
    )
    router = SimpleNamespace(endpoints=endpoints, close=lambda: asyncio.sleep(0))
    uploader = _logs.Uploader(lambda: router, lambda *_: asyncio.sleep(0, []))
    uploader.pace = lambda: Pace(30, 0, 0, 7)
    for token in 1, 2:
        lease = Lease(("default/a/1", token), 1, 30, 30, 0, 30)
        uploader.write(lease, b"output", in_report=False)
        lease.finished = True
        await until(lambda: not uploader._logs and uploader._wake)
    await uploader.close()
    assert (set(indexes), uploader._thread.is_alive()) == ({7}, False)
