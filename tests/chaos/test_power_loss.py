"""Cuts the power of all nodes at once, and of a machine that has just run a command. Needs root.

TOCSIN_POWER_CUTS sets the cuts under load for each file system, and TOCSIN_TEST_SEED their timing.
"""

import asyncio
import contextlib
import json
import os
import random
import re
import secrets
import shutil

import pytest

from tests.chaos.disks import Disk, cut_power, run
from tests.cli.test_durable_files import run as command
from tests.support.cluster import PATIENCE_S, SETTINGS
from tests.support.shard_processes import ShardedCluster
from tocsin import Job, RunState
from tocsin_node.verify.scratch import Scratch

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting an image needs root")

NODES = ("n1", "n2", "n3")
CUTS = int(os.environ.get("TOCSIN_POWER_CUTS", "8"))
SEED = int(os.environ.get("TOCSIN_TEST_SEED", secrets.randbits(32)))
NO_SYNC = "int fsync(int fd) { return 0; }\nint fdatasync(int fd) { return 0; }\n"
WORKER = """
import sys, tocsin
worker = tocsin.Worker(sys.argv[1], capture_logging=False)
worker.handler("h")(lambda ctx, filler: None)
worker.run()
"""


class OnDisks(Scratch):
    def config_of(self, node_id):
        return self.folder / f"{node_id}.yaml"


class Site(ShardedCluster):
    """Three nodes with a disk each, and what they have acknowledged."""

    def __init__(self, folder, disks):
        settings = SETTINGS.replace("raft: {", "raft: {snapshot_every: 1MiB, ")
        super().__init__(OnDisks(folder, NODES, settings, secured=True))
        for node in NODES:
            text = self.scratch.config.read_text().replace("dir: data", f"dir: {node}/data")
            self.scratch.config_of(node).write_text(text)
        self.disks, self.cut_count = disks, 0
        self.jobs, self.tokens = set(), {}  # the fencing token of each successful run

    def client(self):
        client = super().client()
        client.timeout = PATIENCE_S
        return client

    def cut(self):
        assert set(self.scratch.dead()) in ({"worker"}, set(), set(self.scratch.processes))
        cut_power(self.disks, list(self.scratch.processes.values()))
        self.cut_count += 1

    async def cut_under_load(self, completions):
        floor, wanted = max(self.tokens.values(), default=0), len(self.tokens) + completions

        async def write(client):
            while True:
                name = f"default/j{secrets.token_hex(6)}"
                payload = json.dumps({"filler": secrets.token_hex(15_000)}).encode()
                await client.create_job(Job(name=name, handler="h", payload=payload))
                self.jobs.add(name)
                found = await client.trigger(name)
                while found.state is not RunState.SUCCEEDED:
                    await asyncio.sleep(0.02)
                    found = await client.get_run(found.name)
                self.tokens[found.name] = found.attempts[-1].fencing_token
                assert self.tokens[found.name] > floor

        async def is_enough():
            return len(self.tokens) >= wanted

        self.scratch.start("worker", ["-c", WORKER, str(self.scratch.config)])
        async with self.client() as client, asyncio.TaskGroup() as group:
            writers = [group.create_task(write(client)) for _ in range(8)]
            await self.until("enough runs have succeeded", is_enough)
            self.cut()
            for each in writers:
                each.cancel()

    async def lost(self):
        """Starts the nodes and counts lost jobs and completions. No worker can repeat a run."""
        self.start()
        async with self.client() as client:
            await self.until_whole(client)
            jobs = {job.name async for job in client.list_jobs()}
            runs = {each.name async for each in client.list_runs(filter="state=SUCCEEDED")}
        return len(self.jobs - jobs), len(self.tokens.keys() - runs)


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def disks(request, tmp_path):
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Disk(tmp_path / node, request.param)) for node in NODES]
    for image in tmp_path.glob("*.img"):
        image.unlink()


@pytest.fixture
def site(disks, tmp_path):
    found = Site(tmp_path, disks)
    yield found
    found.scratch.stop()


async def test_acknowledged_writes_survive_power_loss(site):
    print(f"TOCSIN_TEST_SEED={SEED}")
    rng, scratch = random.Random(SEED), site.scratch
    site.start()
    site.cut()  # while the cluster is founded
    site.start()
    for number in range(CUTS):
        await site.cut_under_load(rng.randint(40, 120))
        if number % 4 == 0:
            site.start()
            await asyncio.sleep(rng.random())
            site.cut()  # during the restart
        assert await site.lost() == (0, 0)
    assert all(any(disk.folder.rglob("*.snap")) for disk in site.disks)

    async with site.client() as client:
        await client.backup(backup := site.disks[0].folder / "backup")
    site.cut()
    shared = ""
    for node, disk in zip(NODES, site.disks, strict=True):
        shutil.rmtree(disk.folder / "data")
        place = f"-c {scratch.config_of(node)} --node {node}"
        said = command(f"restore {backup} {place} --no-paused {shared}")
        shared = shared or re.search(r"--at \d+ --incarnation \S+", said)[0]
    site.cut()
    assert await site.lost() == (0, 0)

    async with site.client() as client:
        await site.add_shard(client)
    site.cut()
    assert await site.lost() == (0, 0)
    assert site.tocsin("shard", "move", "default", "--to", "1").returncode == 0
    await site.cut_under_load(40)
    assert await site.lost() == (0, 0)
    print(f"{site.cut_count} cuts, {len(site.jobs)} jobs, {len(site.tokens)} completions")


async def test_the_control_without_syncs_loses_writes(site, tmp_path):
    site.start()
    await site.cut_under_load(1)
    (tmp_path / "no_sync.c").write_text(NO_SYNC)
    run("cc", "-shared", "-fPIC", "-o", tmp_path / "no_sync.so", tmp_path / "no_sync.c")
    site.scratch.environment = {node: {"LD_PRELOAD": f"{tmp_path}/no_sync.so"} for node in NODES}
    assert await site.lost() == (0, 0)
    for disk in site.disks:  # so that the nodes can start again
        run("sync", "--file-system", disk.folder)
    await site.cut_under_load(8)
    jobs, completions = await site.lost()
    print(f"lost {jobs} jobs and {completions} completions")
    assert jobs > 0
    assert completions > 0


def test_provisioned_files_survive_power_loss(disks):
    prod = disks[0].folder / "prod"

    def files():
        return {path: path.read_bytes() for path in prod.rglob("*") if path.is_file()}

    for line in (
        f"cluster init {prod} n1=127.0.0.1 n2=127.0.0.1 n3=127.0.0.1",
        f"certs issue n4 127.0.0.1:7401 --folder {prod}",
        f"certs renew {prod}",
    ):
        command(line)
        written = files()
        cut_power(disks[:1])
        assert files() == written, line
