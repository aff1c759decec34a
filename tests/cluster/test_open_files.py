"""A node uses all the open files that it may have, and keeps some for Raft and its disk."""

import contextlib
import os
import resource
import socket

from tests.support.cluster import ProcessCluster
from tocsin._transport import credentials
from tocsin._transport.addresses import split_address
from tocsin_node.verify.scratch import Scratch

LIMIT = 400
NODE = f"""
import os, resource, sys
from tocsin_node.__main__ import main
from tocsin_node.runtime import handshakes, open_files
resource.setrlimit(resource.RLIMIT_NOFILE, (100, {LIMIT}))
open_files.COUNT_EVERY_S = 0.1
flood = sys.argv.pop()
def sinks_wanted(self, *_):
    self._ahead = 1  # As in a real flood, so that the node asks again without a new handshake.
    return 127 if os.path.exists(flood) else 0
handshakes.Handshakes.sinks_wanted = sinks_wanted
main()
"""


async def test_too_many_connections_leave_files_for_the_disk(tmp_path):
    scratch = Scratch(tmp_path, ["n1"], "", secured=True)
    cluster = ProcessCluster(scratch)
    address = split_address(credentials.read(scratch.credentials).endpoints["n1"])
    flags = ["--node", "n1", "-c", str(scratch.config), "--new-cluster"]
    flood = tmp_path / "flood"
    pid = scratch.start("n1", ["-c", NODE, *flags, str(flood)])

    def count():
        return len(os.listdir(f"/proc/{pid}/fd"))

    async def has_sinks():
        return count() > before + 20

    async def has_alarm():
        return any("open files" in each for each in (await client.cluster_status()).alarms)

    async def has_none():
        return not await has_alarm()

    async def is_logged():
        return "at most 150 connections" in (tmp_path / "n1.log").read_text()

    try:
        async with cluster.client() as client:
            await cluster.leader(client)
            assert resource.prlimit(pid, resource.RLIMIT_NOFILE) == (LIMIT, LIMIT)
            assert await has_none()
            await cluster.until("the low limit is logged", is_logged)
            with contextlib.ExitStack() as stack:
                for _ in range(LIMIT):
                    last = stack.enter_context(socket.create_connection(address, timeout=20))
                assert last.recv(1) == b""
                await cluster.until("the alarm is raised", has_alarm)
                before = count()
                flood.touch()
                await cluster.until("sockets are added to turn callers away", has_sinks)
                await client.apply_job("during", handler="work")
                assert count() < LIMIT - 150
                flood.unlink()
            await cluster.until("the alarm ends", has_none)
        async with cluster.client() as newcomer:
            assert (await newcomer.get_job("during")).handler == "work"
    finally:
        scratch.stop()
