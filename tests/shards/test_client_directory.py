"""The client calls the owner of a namespace directly, and needs no particular port."""

import asyncio
import contextlib

import pytest

from tests.support import released
from tests.support.api import until
from tests.support.raft import free_address
from tests.support.shards import sharded
from tests.support.spanning import move
from tocsin import Client, Job
from tocsin._transport.directory import Directory
from tocsin.client import _trigger_stream
from tocsin.errors import Unavailable
from tocsin_node.core.sharding import Ownership, Phase


@pytest.fixture
async def cluster(tmp_path):
    """The jobs red/a and blue/a are in shard 1."""
    async with sharded(tmp_path) as found, found.client() as client:
        for namespace in ("red", "blue"):
            await found.place(namespace, 1)
            await client.create_job(Job(name=f"{namespace}/a", handler="h"))
        yield found


@contextlib.contextmanager
def calls_to(server, *, frozen=False):
    """Lists the methods that a server is called with. If frozen, it answers none of them."""
    methods, admit = [], server.interceptor._admit

    async def record(method, call, **options):
        methods.append(method.name.partition("/")[2])
        if frozen:
            await asyncio.Event().wait()
        return await admit(method, call, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server.interceptor, "_admit", record)
        yield methods


async def learn(client):
    await client.get_job("red/a")
    await until(lambda: 1 in client._pool.directory.addresses)


async def test_a_cluster_without_shards_costs_no_extra_call(tmp_path):
    async with sharded(tmp_path, 1) as cluster, cluster.client() as client:
        with calls_to(await cluster.leader()) as methods:
            await client.create_job(Job(name="red/a", handler="h"))
            await client.trigger("red/a")
            await client.get_job("red/a")
        assert methods == ["CreateJob", "TriggerJob", "GetJob"]


async def test_other_shards_are_called_directly_while_home_is_frozen(cluster):
    async with cluster.client() as client:
        await learn(client)
        with calls_to(await cluster.leader(), frozen=True) as methods:
            for name in ("red/a", "blue/a"):  # it has not used the second namespace before
                runs = await asyncio.gather(*(client.trigger(name) for _ in range(20)))
                await client.trigger(name, delay=60)
                await client.cancel_runs([runs[0].name])
                assert (await runs[0].wait(timeout=20)).state.is_final
        assert set(methods) <= {"GetDirectory", "GetStatus"}


async def test_a_client_that_was_given_another_shards_ports_reaches_home(cluster):
    await cluster.place("green", 0)
    async with cluster.client(1) as client:
        await client.create_job(Job(name="green/a", handler="h"))
        await client.get_job("green/a")
        await cluster.stop_shard(0)
        await client.trigger("red/a")
        client.timeout = 0.5
        with pytest.raises(Unavailable):
            await client.get_job("green/a")


async def test_a_shards_ports_need_not_be_reachable(cluster, monkeypatch):
    update, closed = Directory.update, free_address()

    def behind_a_balancer(self, found):
        for shard in found.shards:
            shard.api_addresses["n1"] = closed
        update(self, found)

    monkeypatch.setattr(Directory, "update", behind_a_balancer)
    async with cluster.client() as client:
        await learn(client)
        with calls_to(await cluster.leader()) as methods:
            await asyncio.gather(*(client.trigger("red/a") for _ in range(5)))
            with client._pinned(1):
                assert len([job async for job in client.list_jobs()]) == 2
                assert (await client.cluster_status(cluster.stubs().address)).node_id == "n1"
        assert {"TriggerJob", "StreamTriggers", "ListJobs", "GetStatus"} <= set(methods)


async def test_a_pinned_call_is_not_sent_elsewhere(cluster):
    def blocking():
        with Client(cluster.stubs().address) as client, client._pinned(0):
            assert list(client.list_jobs()) == []
            with pytest.raises(Unavailable) as caught:
                client.get_job("red/a")
            assert caught.value.reason == "WRONG_SHARD"

    await asyncio.to_thread(blocking)


PROGRAM = """
import asyncio, sys, tocsin

async def main():
    async with tocsin.AsyncClient([sys.argv[1]], timeout=20) as client:
        await client.create_job(tocsin.Job(name="new/a", handler="h"))
        runs = await asyncio.gather(*(client.trigger(name) for name in ["red/a", "new/a"] * 10))
        await client.get_job("blue/a")
        print(len({run.name for run in runs}), *set(client.nodes.values()))

asyncio.run(main())
"""


async def test_a_released_client_triggers_in_all_shards_and_waits_for_a_move(cluster, tmp_path):
    variables = released.extract(tmp_path, released.PREVIOUS.commit)
    sharding, address = (await cluster.state(1)).sharding, cluster.stubs().address
    epoch = sharding.ownership["blue"].epoch
    sharding.put(Ownership("blue", epoch, Phase.SEALED))
    with calls_to(await cluster.leader(1)) as methods:  # The call waits at the owner.
        running = asyncio.create_task(
            asyncio.to_thread(released.python, variables, "-c", PROGRAM, address)
        )
        await until(lambda: "GetJob" in methods or running.done())
    sharding.put(Ownership("blue", epoch, Phase.ACTIVE))
    assert (await running).split() == ["20", address]


async def test_a_trigger_stream_follows_a_namespace_that_has_moved(cluster, monkeypatch):
    monkeypatch.setattr(_trigger_stream, "RECENT_S", 3600)
    monkeypatch.setattr(_trigger_stream, "IDLE_S", 3600)
    monkeypatch.setattr(_trigger_stream, "LOCATE_EVERY_S", 3600)
    names = []

    async def trigger():
        names.append((await client.trigger("red/a")).name)

    async def has_new_stream():
        await trigger()
        return "StreamTriggers" in at_target

    async with cluster.client() as client:
        await learn(client)
        with calls_to(await cluster.leader(1)) as at_source:
            await trigger()
            await trigger()
        assert at_source == ["TriggerJob", "StreamTriggers"]
        moving = asyncio.create_task(move(cluster, "red", 0))
        while not moving.done():
            await trigger()
        await moving
        await trigger()  # The source passes it on.

        monkeypatch.setattr(_trigger_stream, "LOCATE_EVERY_S", 0)
        with calls_to(await cluster.leader(0)) as at_target:
            await until(has_new_stream)
            await cluster.stop_shard(1)
            await trigger()
        assert "TriggerJob" not in at_target
    assert sorted((await cluster.state(0)).runs) == sorted(names)
