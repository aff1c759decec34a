"""A sharded node of real processes: what is restarted, what is refused, and how it ends."""

import asyncio
import contextlib
import shutil
import signal
import socket
import subprocess
import sys

from tests.support.cluster import PATIENCE_S
from tests.support.shard_hosts import admit
from tests.support.shard_processes import ShardedCluster, running
from tocsin import ApiError, AsyncClient
from tocsin._platform.process import processes
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify.scratch import Scratch


async def wait_for(cluster, what, condition):
    async def holds():
        return condition()

    await cluster.until(what, holds)


def are_gone(pids):
    return not set(pids) & {process.pid for process in processes()}


async def until_alarm(cluster, address, text):
    async def raised():
        with contextlib.suppress(ApiError):
            async with AsyncClient([address]) as client:
                return any(text in each for each in (await client.cluster_status(address)).alarms)

    await cluster.until(f"the alarm {text!r}", raised)


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def test_shards_fail_alone_and_end_with_their_supervisor(tmp_path):
    scratch, (web,) = Scratch(tmp_path, ["n1"], "raft: {disk_reserve: 1MiB}\n"), free_ports(1)
    text = scratch.config.read_text().replace("{id: n1,", f'{{id: n1, web: "127.0.0.1:{web}",')
    scratch.config.write_text(text)
    cluster, data = ShardedCluster(scratch), tmp_path / "data"

    def log():
        return scratch.tail("n1", 10_000)

    try:
        pid = scratch.start_node("n1")
        async with cluster.client() as client:
            client.timeout = PATIENCE_S
            await cluster.add_shard(client)
            address = (await client.list_shards())[1].api_addresses["n1"]
            before = cluster.pids("n1")
            assert not scratch.dead()
            assert pid not in before.values()
            assert " info shard-1 tocsin_node" in log()
            assert log().count(f" pid {pid}\n") == 2  # the ready line, before and after

            scratch.start("second", ["-m", "tocsin_node", "--node=n1", f"-c{scratch.config}"])
            assert scratch.processes["second"].wait(PATIENCE_S) == 1
            assert "in use by another node process" in scratch.tail("second")

            # Home crashes, and finds no disk when it is restarted.
            await wait_for(cluster, "the dashboard listens", lambda: listens(web))
            with cluster.frozen(0):
                (data / "n1").rename(data / "unmounted")
                cluster.kill_shard("n1", 0)
            await until_alarm(cluster, address, "shard 0 on node n1 is down: data folder")
            assert cluster.pids("n1")[1] == before[1]
            assert listens(web)

            with cluster.frozen(1):
                scratch.kill("n1")
                await wait_for(cluster, "the children end", lambda: are_gone(before.values()))
            await wait_for(cluster, "the dashboard ends", lambda: not listens(web))

            pid = scratch.start_node("n1")
            await until_alarm(cluster, address, "check that its disk is mounted")
            await wait_for(cluster, "the node is ready", lambda: f" pid {pid}\n" in log())
            assert not (data / "n1" / "identity.json").exists()
            shutil.rmtree(data / "n1", ignore_errors=True)
            (data / "unmounted").replace(data / "n1")
            await cluster.shard_leader(client, 0)

            children = cluster.pids("n1")
            await client.remove_shard(1)
            await wait_for(cluster, "its folder goes", lambda: not (data / "n1.shard-1").exists())
            assert cluster.pids("n1") == {0: children[0]}
            with cluster.frozen(0):
                scratch.signal("n1", signal.SIGTERM)
                assert scratch.processes["n1"].wait(PATIENCE_S) == 0
            assert are_gone(children.values())
    finally:
        scratch.stop()


def start_as_dev_does(scratch, node_id, *flags):
    """The node stops when its stdin closes."""
    arguments = ["node", f"--node={node_id}", "--stop-with-stdin", *flags]
    with (scratch.folder / f"{node_id}.log").open("ab") as log:
        scratch.processes[node_id] = subprocess.Popen(
            [sys.executable, "-m", "tocsin.cli._children", *arguments],
            stdin=subprocess.PIPE,
            stderr=log,
            env=scratch.client_environment(),
        )


async def test_a_new_member_joins_every_shard_and_a_removed_one_exits(tmp_path):
    with running(tmp_path, 1, secured=True) as cluster:
        scratch = cluster.scratch
        async with cluster.client() as client:
            client.timeout = PATIENCE_S
            await cluster.add_shard(client)
            offsets = [each.port_offset for each in await client.list_shards()]
            path, addresses = admit(scratch.config, "n2", offsets)
            start_as_dev_does(scratch, "n2", f"--config={path}", "--join")
            await client.add_member("n2", addresses)
            await cluster.until_whole(client)
            await client.remove_member("n1")
            assert await asyncio.to_thread(scratch.processes["n1"].wait, PATIENCE_S) == 0
            assert [await cluster.shard_leader(client, shard) for shard in (0, 1)] == ["n2", "n2"]
        scratch.start_node("n1")
        children = cluster.pids("n2")
        scratch.processes["n2"].stdin.close()
        assert scratch.processes["n2"].wait(PATIENCE_S) == 0
        assert are_gone(children.values())
        assert scratch.processes["n1"].wait(PATIENCE_S) == 1
        assert "error: shard 1: node n1 was removed" in scratch.tail("n1")
