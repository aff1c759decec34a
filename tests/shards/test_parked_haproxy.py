"""A worker that reaches the nodes only through real HAProxy answers calls on its standbys."""

# ruff: noqa: F811

import asyncio
import contextlib
import shutil
import socket
import subprocess
from dataclasses import replace

import pytest

from tests.api.test_paces import connections  # noqa: F401
from tests.api.test_standbys import only_calls  # noqa: F401
from tests.shards.test_worker_shards import ports, trigger
from tests.support.async_waiting import until
from tests.support.raft import free_address
from tests.support.shards import sharded
from tocsin import Worker
from tocsin._transport.channel import _pool
from tocsin.worker._link import _dial_policy, _standbys
from tocsin_node.config._sections import WorkersConfig
from tocsin_node.raft.errors import RaftError

pytestmark = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs haproxy")

WITHIN_S = 90


@contextlib.contextmanager
def haproxy(folder, backends):
    """Yields the address of a round-robin load balancer."""
    address, path = free_address(), folder / "haproxy.cfg"
    servers = [f"server n{number} {each}" for number, each in enumerate(backends)]
    path.write_text("\n".join(["listen api", f"bind {address}", *servers, ""]))
    with subprocess.Popen(["haproxy", "-q", "-db", "-f", path]) as process:
        try:
            yield address
        finally:
            process.terminate()


@contextlib.contextmanager
def firewall(monkeypatch, allowed):
    """Sends a worker's other connections to a port that refuses them. Only workers ping rarely."""
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{refusing.getsockname()[1]}"

        def filtered(address, *tls, ping_ms, real=_pool.open_channel):
            is_blocked = ping_ms is not None and address != allowed
            return real(closed if is_blocked else address, *tls, ping_ms=ping_ms)

        monkeypatch.setattr(_pool, "open_channel", filtered)
        yield


@contextlib.asynccontextmanager
async def working(address):
    """Yields the names of the runs that the worker has started."""
    started, worker = [], Worker([address])
    worker.add_handler("work", lambda context: started.append(context.run))
    serving = asyncio.create_task(worker.serve())
    try:
        yield started
    finally:
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


async def hand_over(cluster, shard):
    async def is_transferred():
        with contextlib.suppress(RaftError):
            return await (await cluster.leader(shard)).group.engine.transfer()

    await until(is_transferred, within_s=WITHIN_S, every_s=0.1)


@pytest.mark.parametrize("shard", [0, 1], ids=["without shards", "through another shard's port"])
async def test_each_new_leader_gets_the_session_on_a_standby(
    tmp_path, monkeypatch, connections, only_calls, shard
):
    monkeypatch.setattr(_standbys, "REST_FACTOR", 0)
    monkeypatch.setattr(_dial_policy, "SILENCE_MAX", 600)
    async with sharded(tmp_path, shard + 1, nodes=3) as cluster:
        for server in cluster.servers():
            replica = server.group.replica
            replica.config = replace(replica.config, workers=WorkersConfig(proxy_standbys=True))
        await trigger(cluster, shard)
        with haproxy(tmp_path, ports(cluster)) as address, firewall(monkeypatch, address):
            async with working(address) as started:
                connection = await until(
                    lambda: next((each for each in connections if each._shard == shard), None),
                    within_s=WITHIN_S,
                )
                standbys = connection.standbys
                await until(lambda: len(set(standbys.nodes.values())) == 3, within_s=WITHIN_S)
                connection.pause_left = lambda _: 0 if connection._policy.is_called() else 600

                def is_on_the_leaders_standby():
                    streams = list(standbys._streams.items())
                    nodes = [standbys.nodes.get(link) for link, one in streams if one.has_session]
                    servers = cluster.shards[shard].servers
                    return any(servers[each].group.leadership.serves for each in nodes if each)

                for _ in range(2):
                    await hand_over(cluster, shard)
                    (run,) = await trigger(cluster, shard)
                    await until(lambda run=run: run.name in started, within_s=WITHIN_S)
                    await until(is_on_the_leaders_standby, within_s=WITHIN_S)
