"""Clients and workers behind a load balancer, and with a leader that goes silent."""

import asyncio
import contextlib
import itertools
from collections import Counter

import pytest

from tests.support.api import DEADLINE_S, config, create, refusal, running, until
from tocsin import AsyncClient, RunState, Worker
from tocsin._transport import retry, search
from tocsin._transport import stubs as node_stubs
from tocsin._transport.channel import _pool
from tocsin.v1 import cluster_pb2, job_pb2, worker_pb2
from tocsin.worker._link import _dial_policy
from tocsin_node.api import forwarder
from tocsin_node.api.metadata import FORWARDED_KEY, RELAY_KEY
from tocsin_node.core import shares

RELAY = ((RELAY_KEY, "1"),)


class Network:
    """TCP proxies in front of the nodes' API ports. Raft traffic is not affected."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.silent = set()  # nodes whose traffic is held back
        self.firewalled = False  # clients reach only load balancers
        self.held = 0
        self.sockets = Counter()  # that are open, by the address that accepted them
        self._servers = []
        self._tasks = []

    async def proxy(self, *node_ids, blocked=lambda: False):
        """Listens on a new address, and connects to the given nodes in turn."""
        turns = itertools.cycle(node_ids)

        async def copy(node_id, reader, writer):
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while data := await reader.read(65536):
                    self.held += node_id in self.silent
                    while node_id in self.silent or blocked():
                        await asyncio.sleep(0.02)
                    writer.write(data)

        async def serve(node_id, reader, writer):
            host, port = self.cluster.config.node(node_id).api_address.split(":")
            with contextlib.closing(writer):
                back, forth = await asyncio.open_connection(host, port)
                with contextlib.closing(forth):
                    await asyncio.gather(copy(node_id, reader, forth), copy(node_id, back, writer))

        def accept(reader, writer):
            self._tasks.append(asyncio.create_task(serve(next(turns), reader, writer)))
            self.sockets[address] += 1
            self._tasks[-1].add_done_callback(lambda _: self.sockets.subtract([address]))

        self._servers.append(await asyncio.start_server(accept, "127.0.0.1", 0))
        address = f"127.0.0.1:{self._servers[-1].sockets[0].getsockname()[1]}"
        return address

    async def depose(self, leader):
        await self.cluster.stubs[leader].cluster.TransferLeadership(
            cluster_pb2.TransferLeadershipRequest()
        )

    def relays(self):
        return sum(server.relay.count for server in self.cluster.servers.values())

    async def close(self):
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


@pytest.fixture
async def net(tmp_path, monkeypatch):
    # No timeout can rescue a test: only the mechanism under test can.
    monkeypatch.setattr(retry, "TRY_TIMEOUT", 600)
    monkeypatch.setattr(_pool, "STREAM_SILENCE_MAX", 600)
    monkeypatch.setattr(_dial_policy, "SILENCE_MAX", 600)
    monkeypatch.setattr(_dial_policy, "FIRST_FRAME_WITHIN", 600)
    options = [
        o for o in node_stubs.CHANNEL_OPTIONS if "keepalive" not in o[0] and "ping" not in o[0]
    ]
    monkeypatch.setattr(node_stubs, "CHANNEL_OPTIONS", options)
    async with running(config(tmp_path, 3)) as cluster:
        network = Network(cluster)
        real = _pool.open_channel
        for module, blocked in ((_pool, lambda: network.firewalled), (forwarder, lambda: False)):
            routes = {
                address: await network.proxy(node_id, blocked=blocked)
                for node_id, address in cluster.config.api_addresses().items()
            }
            monkeypatch.setattr(
                module,
                "open_channel",
                lambda to, *tls, routes=routes, **_: real(routes.get(to, to), *tls),
            )
        await create(cluster.stubs[await cluster.leader()], handler="work")
        yield network
        await network.close()


@contextlib.asynccontextmanager
async def working(endpoints):
    """A client, once a worker with the same endpoints has completed a run for it."""
    worker = Worker(endpoints)
    worker.add_handler("work", lambda context: None)
    serving = asyncio.create_task(worker.serve())
    try:
        async with AsyncClient(endpoints, timeout=600) as client:
            await complete_runs(client, 1)
            yield client
    finally:
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


async def complete_runs(client, count=5):
    """The first trigger is a unary call, and the others share a stream."""
    async with asyncio.timeout(DEADLINE_S):
        runs = await asyncio.gather(*(client.trigger("report") for _ in range(count)))
        await client.wait_for_runs(runs, check=True)


async def session(stubs, metadata=RELAY, slots=1):
    call = stubs.workers.Session(metadata=metadata, timeout=DEADLINE_S)
    hello = worker_pb2.Hello(
        worker_id="w", instance_id="i", queues=["default"], handlers=["work"], slots=slots
    )
    await call.write(worker_pb2.SessionRequest(hello=hello))
    return call


async def a_follower(net):
    return net.cluster.stubs[(await net.cluster.followers())[0]]


async def test_a_follower_relays_until_the_leader_is_reachable(net):
    net.firewalled = True
    async with working([await net.proxy(*await net.cluster.followers())]) as client:
        await complete_runs(client)
        assert net.relays() == 2
        net.firewalled = False
        async with asyncio.timeout(DEADLINE_S):
            while net.relays():
                await complete_runs(client)
        await complete_runs(client)
        assert net.relays() == 0


@pytest.mark.parametrize("route", ["direct", "balanced to leader", "balanced to follower"])
async def test_calls_streams_and_workers_leave_a_silent_leader(net, route):
    leader, followers = await net.cluster.leader(), await net.cluster.followers()
    endpoints = list(net.cluster.config.api_addresses().values())
    if route != "direct":
        net.firewalled = True
        first = [leader, leader] if route == "balanced to leader" else followers
        endpoints = [await net.proxy(*first, *[leader, *followers] * 20)]
    async with working(endpoints) as client, asyncio.timeout(DEADLINE_S):
        async with contextlib.aclosing(client.watch_runs("default/report")) as watch:
            succeeded = {run.name for run in (await anext(watch)).runs}
            net.silent.add(leader)
            completing = asyncio.create_task(complete_runs(client))
            await until(lambda: net.held)
            await net.depose(leader)
            while len(succeeded) < 6:
                runs = (await anext(watch)).runs
                succeeded |= {run.name for run in runs if run.state is RunState.SUCCEEDED}
        await completing
        assert len([run async for run in client.list_runs()]) == 6


async def test_a_client_stays_with_a_silent_leader_while_the_term_lasts(net, monkeypatch):
    leader = await net.cluster.leader()
    net.firewalled = True
    asked = []
    status = search._status

    async def recorded(link, *arguments):
        asked.append(await status(link, *arguments))
        return asked[-1]

    monkeypatch.setattr(search, "_status", recorded)
    async with AsyncClient([await net.proxy(leader, *await net.cluster.followers())]) as client:
        await client.get_job("report")
        net.silent.add(leader)
        call = asyncio.create_task(client.cluster_status())
        await until(lambda: len(asked) >= 4)
        net.silent.clear()
        assert (await call).node_id == leader


async def test_forwarded_calls_and_relays_end_with_the_term_and_acknowledge_nothing(net):
    leader, follower = await net.cluster.leader(), await a_follower(net)
    stream = await session(follower)
    assert (await stream.read()).welcome.node_id == leader
    net.silent.add(leader)
    read = follower.jobs.GetJob(job_pb2.GetJobRequest(name="report"))
    write = follower.jobs.TriggerJob(job_pb2.TriggerJobRequest(name="report", request_id="r"))
    await stream.write(worker_pb2.SessionRequest(heartbeat=worker_pb2.Heartbeat(seq=1)))
    await follower.cluster.GetStatus(cluster_pb2.GetStatusRequest())
    await net.depose(leader)
    assert (await refusal(read)).reason == "NO_LEADER"
    assert (await refusal(write)).reason == "OUTCOME_UNKNOWN"
    assert (await refusal(stream.read())).reason == "OUTCOME_UNKNOWN"


@pytest.mark.parametrize("metadata", [(), (*RELAY, (FORWARDED_KEY, "n9"))])
async def test_a_stream_is_relayed_only_on_request_and_only_once(net, metadata):
    stream = (await a_follower(net)).workers.Session(metadata=metadata, timeout=DEADLINE_S)
    assert (await stream.read()).redirect.leader_id == await net.cluster.leader()


async def test_a_relay_passes_on_the_leaders_error(net):
    direct = await session(net.cluster.stubs[await net.cluster.leader()], slots=-1)
    relayed = await session(await a_follower(net), slots=-1)
    expected, found = await refusal(direct.read()), await refusal(relayed.read())
    assert expected.fields
    assert (found.code, found.message) == (expected.code, expected.message)
    assert found.fields == expected.fields


async def test_relays_are_limited_and_end_with_their_caller(net):
    for server in net.cluster.servers.values():
        server.group.replica.local_limits[shares.RELAYED_STREAMS].limit = 1
    follower = await a_follower(net)
    first = await session(follower)
    await first.read()
    assert (await refusal(follower.workers.Session(metadata=RELAY).read())).reason == "OVERLOADED"
    first.cancel()
    dispatcher = net.cluster.servers[await net.cluster.leader()].group.dispatcher
    await until(lambda: not net.relays() and not dispatcher.workers())


async def test_a_worker_reconnects_until_it_reaches_the_leader_if_nodes_do_not_relay(net):
    net.firewalled = True
    for server in net.cluster.servers.values():
        server.relay.close()
    address = await net.proxy(*await net.cluster.followers(), await net.cluster.leader())
    async with working([address]) as client:
        assert len(await client.list_workers()) == 1
        assert net.relays() == 0
