"""Real nodes keep every run and small log through a kill, damaged files and a full disk."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.test_run_logs import web_pid
from tests.runlogs.test_small_logs import DAMAGE, content, opened, readable, write
from tests.support.async_waiting import until
from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tests.support.shard_processes import ShardedCluster
from tests.support.stored_logs import keys_in, small_logs
from tests.support.volumes import EXT4, TMPFS, mounted, nodes_on_volumes
from tests.support.web_cluster import with_web, working
from tests.system.test_small_volume import MIB, SMALL_RAFT, use_up
from tocsin import Job, RunState, Trigger, Unavailable, Worker
from tocsin_node.verify.scratch import Scratch

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="mounting a volume needs root")


class Talk:
    """Runs that each log a line of their own."""

    def __init__(self, cluster, client, job):
        self.cluster, self.client, self.job, self.lines = cluster, client, job, {}

    async def run(self, count):
        lines = [b"<line %d>\n" % (len(self.lines) + n) for n in range(count)]
        batch = await self.client.trigger_many([Trigger(self.job, payload=each) for each in lines])
        runs = await batch.wait(timeout=2 * PATIENCE_S)
        assert [run.state for run in runs] == [RunState.SUCCEEDED] * count
        self.lines |= {run.name: line for run, line in zip(runs, lines, strict=True)}

    async def until_readable(self):
        for run, line in self.lines.items():

            async def is_whole(run=run, line=line):
                with contextlib.suppress(Unavailable):
                    return b"".join([bytes(c) async for c in self.client.read_log(run)]) == line

            await self.cluster.until(f"{run} has its log", is_whole)

    async def until_all_have_rows(self, folders):
        async def have_rows():
            await self.run(5)
            await self.until_copied(folders)
            return all(map(small_logs, folders))

        await self.cluster.until("every node has a log in a row", have_rows)

    async def until_copied(self, folders):
        def has_copies():
            held = [
                {log.data for log in small_logs(folder).values()}
                | {path.read_bytes() for path in folder.glob("*/0")}
                for folder in folders
            ]
            return all(sum(line in each for each in held) >= 2 for line in self.lines.values())

        await until(has_copies, "each log has two copies", within_s=150, every_s=0.2)


@contextlib.asynccontextmanager
async def talking(cluster, job="talk"):
    async def talk(context, payload):
        print(payload.decode(), end="")

    worker = Worker(str(cluster.scratch.config), credentials=cluster.scratch.credentials, slots=4)
    worker.add_handler("talk", talk, raw=True)
    async with cluster.client() as client:
        client.timeout = PATIENCE_S
        await cluster.leader(client)
        await client.apply_job(Job(name=job, handler="talk", overlap_policy="ALLOW"))
        async with working(worker):
            yield Talk(cluster, client, job)


async def test_a_leader_that_freezes_with_unstored_logs_costs_none(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS.replace("3s", "30s"))
    scratch.config.write_text(with_web(scratch.config.read_text()))
    folders = {node: tmp_path / "data" / node / "logs" for node in scratch.node_ids}
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(scratch.stop)
        (cluster := ProcessCluster(scratch)).start()
        async with talking(cluster) as talk:
            await talk.until_all_have_rows(folders.values())
            talk.lines.clear()
            leader = await cluster.leader(talk.client)
            web = int(web_pid(scratch.processes[leader].pid))
            cleanup.callback(scratch.kill, leader)
            cleanup.callback(os.kill, web, signal.SIGKILL)
            os.kill(web, signal.SIGSTOP)
            await talk.run(20)
            scratch.signal(leader, signal.SIGSTOP)
            del folders[leader]
            await talk.until_copied(folders.values())


async def test_a_kill_during_uploads_and_damaged_files_cost_no_log(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS.replace("3s", "30s"))
    scratch.config.write_text(with_web(scratch.config.read_text()))
    folders = {node: tmp_path / "data" / node / "logs" for node in scratch.node_ids}
    try:
        (cluster := ProcessCluster(scratch)).start()
        async with talking(cluster) as talk:
            await talk.until_all_have_rows(folders.values())
            node = await cluster.leader(talk.client)
            folder, running = folders[node], asyncio.create_task(talk.run(60))
            before = keys_in(folder)
            await until(lambda: keys_in(folder) > before, "uploads arrive", every_s=0.001)
            os.kill(int(web_pid(scratch.processes[node].pid)), signal.SIGKILL)
            scratch.kill(node)
            await running
            await talk.until_readable()
            assert keys_in(folder) > before
            scratch.start_node(node)
            await talk.until_copied(folders.values())

            for node, kind in zip(folders, ("garbage", "truncated", "deleted"), strict=True):
                print(node, kind)
                DAMAGE[kind][0](folders[node] / "small-1.db")
                await talk.run(5)
                await talk.until_readable()
                scratch.kill(node)  # It starts on the damaged file, and the others make a pass.
                scratch.start_node(node)
                await talk.until_copied(folders.values())
            assert not scratch.dead()
    finally:
        scratch.stop()


async def test_small_logs_stay_readable_when_their_namespace_moves(tmp_path):
    scratch, folder = Scratch(tmp_path, ["n1"], SETTINGS), tmp_path / "data/n1/logs"
    scratch.config.write_text(with_web(scratch.config.read_text()))
    try:
        (cluster := ShardedCluster(scratch)).start()
        async with talking(cluster, "team/talk") as talk:

            async def adds_a_row():
                before = len(small_logs(folder))
                await talk.run(1)
                await talk.until_readable()
                return len(small_logs(folder)) > before

            await cluster.until("a log has a row", adds_a_row)
            await talk.client.move_namespaces(["team"], to=await cluster.add_shard(talk.client))
            await cluster.until("a log of the new shard has a row", adds_a_row)
    finally:
        scratch.stop()


@needs_root
async def test_a_node_with_a_full_disk_costs_no_log(tmp_path):
    settings = SMALL_RAFT + "\nlimits: {runs_per_job: 1000}"
    with nodes_on_volumes(tmp_path, 96 * MIB, settings, count=3, mkfs=TMPFS) as (cluster, *disks):
        folders = [disk / f"n{n}/logs" for n, disk in enumerate(disks, 1)]
        async with talking(cluster) as talk:
            await talk.until_all_have_rows(folders)
            use_up(disks[0], 2**16)
            await talk.run(20)
            await talk.until_copied(folders)
            await talk.until_readable()


@needs_root
@pytest.mark.parametrize("mkfs", [TMPFS, (*EXT4, "-m0", "-N500")], ids=["tmpfs", "ext4"])
@pytest.mark.parametrize("state", ["running", "stopped", "no reserve"])
def test_eviction_and_erasure_need_no_free_block_or_inode(tmp_path, mkfs, state):
    (path := tmp_path / "volume").mkdir()
    with mounted(tmp_path / "image", 16 * MIB, mkfs, path) as pid:
        # SQLite resolves links, so it cannot reach the volume through /proc.
        code = "from tests.cluster.test_log_faults import *; "
        code += f"delete_when_full(Path({str(path)!r}), {state!r})"
        enter = "nsenter", "--mount", f"--target={pid}", "env", "-C", Path(__file__).parents[2]
        subprocess.run([*enter, sys.executable, "-c", code], check=True, timeout=PATIENCE_S)


def delete_when_full(volume, state):
    write(store := opened(volume / "logs"), range(2000))
    write(store, [2000], "b/gone")
    if state != "running":
        store.close()
        store = opened(volume / "logs")
    if state == "no reserve":
        (volume / "logs/small.reserve").unlink()
    with (volume / "large").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        use_up(volume, 0)
        for offset in range(0, 16 * MIB, 4096):
            os.posix_fallocate(file.fileno(), offset, 4096)
    assert shutil.disk_usage(volume).free == os.statvfs(volume).f_favail == 0
    store.forget([("b/gone", 2**50)])
    assert b"<line 2000>" not in content(volume / "logs")
    free, size = shutil.disk_usage(volume).free, store.size_bytes()
    store.fit(size // 5, 0)
    assert readable(store, 2001) == list(range(2000 - store.count(), 2000))
    assert 390 <= store.count() <= 400
    assert shutil.disk_usage(volume).free >= free + 0.7 * size
    shutil.rmtree(volume / "other")
    write(store, [2001])
    store.close()
