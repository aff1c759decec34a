"""The time that the move of a timer spends on its way to the leader does not count against it.

The nodes are real, because it is gRPC that counts that time.
"""

import asyncio
import time
from dataclasses import replace

import pytest

from tests.support.shards import sharded
from tocsin import Client, Worker, outbox
from tocsin._transport.channel import open_channel
from tocsin.outbox._sending import send
from tocsin_node.api.interceptor import RoutingInterceptor

WAIT_S = 1.0  # on each node that a move passes
AHEAD_S = 0.8  # how long before the due time a timer is moved


def delay_triggers(monkeypatch):
    """Makes each trigger wait before a node's own code sees it. Returns a list of those waits."""
    admit, waits = RoutingInterceptor._admit, []

    async def admit_late(self, method, call, *, streaming):
        if "Trigger" in method.name:
            waits.append(method.name)
            await asyncio.sleep(WAIT_S)
        return await admit(self, method, call, streaming=streaming)

    monkeypatch.setattr(RoutingInterceptor, "_admit", admit_late)
    return waits


def send_through(address, entries):
    with Client(address) as client:
        client._async._pool.caller.dial = lambda _: open_channel(address)
        return send(client, entries, within=30)


@pytest.mark.parametrize(("route", "hops"), [("leader", 1), ("follower", 2), ("other shard", 2)])
async def test_a_slow_move_stops_only_a_timer_that_was_not_due(tmp_path, monkeypatch, route, hops):
    shards, nodes = (2, 1) if route == "other shard" else (1, 3)
    async with sharded(tmp_path, shards, nodes) as cluster, cluster.client() as admin:
        home = cluster.shards[0]
        entrance = (await home.followers())[0] if route == "follower" else await home.leader()
        address = home.config.node(entrance).api_address
        if route == "other shard":
            await cluster.place("shop", 1)
        worker, calls = Worker(address, app="shop", namespace="shop"), []

        @worker.job(name="remind")
        async def remind(text: str):
            calls.append(text)

        def move(key, age):
            entry = outbox.trigger_entry(remind.using(key=key, delay="1h"), "new")
            return replace(entry, age=age, read_time=time.monotonic())

        await worker.sync_async(admin)
        set_time = time.monotonic()
        timers = [
            await remind.using(admin, key=key, delay="1ms").trigger_async(key)
            for key in ("in time", "too late")
        ]
        await asyncio.sleep(0.02)  # Both are now due.
        moves = [
            move("in time", age=time.monotonic() - set_time + AHEAD_S),
            move("too late", age=0.001),
        ]
        waits = delay_triggers(monkeypatch)
        answers = await asyncio.to_thread(send_through, address, moves)
        assert [run.key for run in answers] == ["in time", "too late"]
        assert len(waits) >= hops

        stop = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(worker.serve(stop))
            for timer in timers:
                await admin.wait_run(timer.name, 30)
            stop.set()
    assert calls == ["too late"]
