"""A node has more history than its volume has bytes or inodes for."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import sys
import time
from datetime import timedelta

import pytest
import yaml

from tests.chaos.disks import run
from tests.support.async_waiting import until
from tests.support.old_schemas import FolderStore
from tests.support.volumes import EXT4, nodes_on_volumes
from tests.support.web_cluster import working
from tocsin import ApiError, Every, Job, NotFound, OverlapPolicy, RunState, Worker
from tocsin_node.disk_space import MEASURE_EVERY_S
from tocsin_node.security.provision import NEW_SETTINGS

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting an image needs root")

MIB = 1024**2
INPUT, LOG = b"i" * (256 * 1024), ("o" * 4_095 + "\n") * 256
JOBS = "a/loud", "b/loud"
LATE_S = 5.0
SMALL_RAFT = "raft: {segment: 4MiB, snapshot_every: 8MiB, disk_reserve: 1MiB, disk_min_free: 8MiB}"


def node_on_volume(folder, size, settings, mkfs=EXT4):
    return nodes_on_volumes(folder, size, yaml.safe_dump(NEW_SETTINGS) + settings, mkfs=mkfs)


async def until_logged(cluster, client, name):
    """A reader waits only a few seconds for an upload."""

    async def is_whole():
        chunks = [bytes(chunk) async for chunk in client.read_log(name, follow=True)]
        return b"".join(chunks).decode() == LOG

    await cluster.until(f"{name} has its whole log", is_whole)


async def doctor(cluster):
    done = await asyncio.to_thread(cluster.tocsin, "doctor", "-o", "json")
    return {each["check"]: each for each in json.loads(done.stdout)["findings"]}


@contextlib.asynccontextmanager
async def worker(cluster, slots):
    async def loud(context, payload):
        print(LOG, end="")

    async def tick(context, payload):
        pass

    created = Worker(str(cluster.scratch.config), slots=slots)
    created.add_handler("loud", loud, raw=True)
    created.add_handler("tick", tick, raw=True)
    with open(os.devnull, "w") as null, contextlib.redirect_stdout(null):  # noqa: ASYNC230
        async with working(created):
            yield


async def overflow(cluster, volume, size, at_once):
    """Writes the history, and checks it and the schedule."""
    names, free, began = [], [], time.monotonic()
    triggering = asyncio.Semaphore(8)
    async with cluster.client() as client, worker(cluster, at_once + 4):

        async def execute(job):
            async with triggering:
                started = await client.trigger(job, payload=INPUT)
            ended = await client.wait_run(started.name)
            assert ended.state is RunState.SUCCEEDED
            return ended.name

        async def is_trimmed():
            archive = (await client.node_diagnostics("n1")).archive
            return archive.size_bytes <= archive.max_size_bytes

        for job in JOBS:
            await client.create_job(
                Job(name=job, handler="loud", overlap_policy=OverlapPolicy.ALLOW, keep_runs=at_once)
            )
        every_second = {"schedules": [Every("1s")], "misfire_policy": "ALL"}
        await client.create_job(
            Job(name="quiet/tick", handler="tick", overlap_policy="ALLOW", **every_second)
        )
        first_tick = await execute("quiet/tick")
        while len(names) * (len(INPUT) + len(LOG)) < 3 * size:
            names += await asyncio.gather(*(execute(JOBS[n % 2]) for n in range(at_once)))
            await until_logged(cluster, client, names[-1])  # This also paces the uploads.
            free.append(shutil.disk_usage(volume).free)
        took_s = time.monotonic() - began

        ticks = [each async for each in client.list_runs("quiet/tick", with_archived=True)]
        assert first_tick in [each.name for each in ticks]  # A small namespace loses nothing.
        ticks = [each for each in ticks if each.nominal_time and each.attempts]
        times = sorted(each.nominal_time for each in ticks)
        late = sorted((t.attempts[0].start_time - t.nominal_time).total_seconds() for t in ticks)
        await cluster.until("the archive is within its limit", is_trimmed)
        found = await doctor(cluster)
        print(
            f"{len(names)} runs in {took_s:.0f} s; least free {min(free) >> 20} MiB; {len(late)} "
            f"ticks, late by {late[len(late) // 2]:.3f} s (median) and {late[-1]:.3f} s (most)",
            *(found[check]["message"] for check in ("archive", "space")),
            sep="\n",
            file=sys.stderr,
        )
        assert [found[check]["level"] for check in ("archive", "space")] == ["ok", "ok"]
        report = await client.node_diagnostics("n1", probe=True)
        assert min(free) > report.disk.min_free_bytes
        assert size / 8 < report.archive.max_size_bytes < size / 2
        assert size / 8 < report.disk.max_run_logs_bytes < size / 2
        assert "cannot write the archive" not in cluster.scratch.tail("n1", 10_000)
        for name in names[-3 * at_once :]:  # A third of these are only in the archive.
            assert (await client.get_run(name, with_archived=True)).state is RunState.SUCCEEDED
            await until_logged(cluster, client, name)
        with pytest.raises(NotFound):
            await client.get_run(names[0], with_archived=True)
    assert times == [times[0] + timedelta(seconds=n) for n in range(len(times))]
    assert len(times) > took_s - 2 * LATE_S
    assert late[-1] < LATE_S
    return names


async def test_a_3_gib_volume_with_default_settings(tmp_path):
    with node_on_volume(tmp_path, 3072 * MIB, "") as (cluster, volume):
        await overflow(cluster, volume, 3072 * MIB, 64)


async def test_two_shards_and_another_program_fill_a_small_volume(tmp_path):
    size = 384 * MIB
    with node_on_volume(tmp_path, size, SMALL_RAFT) as (cluster, volume):
        async with cluster.client() as client:
            await cluster.leader(client)
            await client.move_namespaces(["b"], to=await cluster.add_shard(client))
        names = await overflow(cluster, volume, size, 16)
        floor = shutil.disk_usage(volume).total // 20

        async with cluster.client() as client:

            async def has_alarm():
                return "disk" in (await client.node_diagnostics("n1")).alarm_kinds.values()

            async def is_at_floor():
                # Take only space that the node has seen free, or it finds that deleting is useless.
                seen = shutil.disk_usage(volume).free
                await asyncio.sleep(2 * MEASURE_EVERY_S)
                free = min(seen, shutil.disk_usage(volume).free)
                with (volume / "other").open("ab") as file:
                    file.write(bytes(max(0, free - 32 * MIB)))
                report = await client.node_diagnostics("n1", probe=True)
                logs = sum(path.stat().st_size for path in volume.glob("n1/logs/*/0"))
                print(f"free {free}, archive {report.archive.size_bytes}, logs {logs} of {floor}")
                return max(report.archive.size_bytes, logs) <= floor and await has_alarm()

            async def has_recovered():
                return not await has_alarm()

            assert not await has_alarm()
            await cluster.until("the history is at its floor", is_at_floor)
            report = await client.node_diagnostics("n1", probe=True)
            assert report.archive.max_size_bytes == report.disk.max_run_logs_bytes == floor
            assert report.archive.size_bytes > 0.9 * floor
            await until_logged(cluster, client, names[-1])
            await client.get_run(names[-3 * 16], with_archived=True)
            (volume / "other").unlink()
            await cluster.until("the alarm has ended", has_recovered)


def store_logs(volume, count, size):
    store = FolderStore(volume / "n1/logs", 0)
    for number in range(count):
        store.append(f"{number:064x}", "worker", 0, bytes(size), last=True, job="a/loud")
    (volume / "n1/logs.size").write_text(str(store.size_bytes()))


def use_up(volume, size):
    """Adds files of that size until none fits."""
    run("sync", "--file-system", volume)
    (volume / "other").mkdir()
    with contextlib.suppress(OSError):
        for number in itertools.count():
            with (volume / f"other/{number}").open("wb") as file:
                if size:
                    os.posix_fallocate(file.fileno(), 0, size)


async def disk_alarms(client):
    kinds = (await client.node_diagnostics("n1")).alarm_kinds
    return " ".join(text for text, kind in kinds.items() if kind == "disk")


async def until_alarm(client, words):
    async def is_raised():
        return words in await disk_alarms(client)

    await until(is_raised, f"an alarm has {words!r}", within_s=180, every_s=0.5)


async def until_healthy(cluster, client):
    async def is_healthy():
        with contextlib.suppress(ApiError):
            await client.trigger("kept")
            return not await disk_alarms(client)

    await cluster.until("writes succeed, and there is no alarm", is_healthy)


@pytest.mark.parametrize(
    ("inodes", "size", "is_sharded"), [(3000, 0, False), (3000, 0, True), (9000, 2**18, False)]
)
async def test_a_node_that_has_run_out_starts_again(tmp_path, inodes, size, is_sharded):
    mkfs = (*EXT4, "-m0", f"-N{inodes}")
    with node_on_volume(tmp_path, 192 * MIB, SMALL_RAFT, mkfs) as (cluster, volume):
        async with cluster.client() as client:
            await client.create_job(Job(name="kept", handler="tick", overlap_policy="ALLOW"))
            if is_sharded:
                await cluster.add_shard(client)
            cluster.scratch.stop()
            store_logs(volume, 500, size or 5)
            use_up(volume, size)
            others = sorted(volume.glob("other/*"))
            cluster.start()
            assert not cluster.scratch.dead(), cluster.scratch.tail("n1")
            await until_healthy(cluster, client)
        kept = {int(path.name, 16) for path in volume.glob("n1/logs/*")}
        assert set(range(400, 500)) <= kept <= set(range(10, 500))
        assert sorted(volume.glob("other/*")) == others


async def test_another_program_takes_every_inode(tmp_path):
    with node_on_volume(tmp_path, 192 * MIB, SMALL_RAFT, (*EXT4, "-N3000")) as (cluster, volume):
        async with cluster.client() as client:
            await client.create_job(Job(name="kept", handler="tick", overlap_policy="ALLOW"))
            use_up(volume, 0)
            await until_alarm(client, "inodes")
            await until(lambda: not (volume / "n1/RESERVE").exists())
            with pytest.raises(ApiError, match="inodes") as refused:
                await client.trigger("kept")
            assert refused.value.reason == "DISK_FULL"
            shutil.rmtree(volume / "other")
            await until_healthy(cluster, client)


async def test_history_stays_while_a_snapshot_holds_its_blocks(tmp_path):
    """Btrfs also has no count of inodes."""
    with node_on_volume(tmp_path, 512 * MIB, SMALL_RAFT, ("mkfs.btrfs", "-q")) as (cluster, volume):
        btrfs, data = (*cluster.scratch.through["n1"], "btrfs"), tmp_path / "data"
        async with cluster.client() as client:
            await client.create_job(Job(name="kept", handler="tick", overlap_policy="ALLOW"))
            cluster.scratch.stop()
            store_logs(volume, 200, MIB)
            run(*btrfs, "subvolume", "snapshot", data, data / "snapshot")
            # Raft and the cushion need about 150 MiB.
            (volume / "other").write_bytes(bytes(shutil.disk_usage(volume).free - 125 * MIB))
            run(*btrfs, "filesystem", "sync", data)
            cluster.start()
            await until_alarm(client, "disk")
            assert 150 < len(list(volume.glob("n1/logs/*"))) < 200
            assert "snapshots" in await disk_alarms(client)
            run(*btrfs, "subvolume", "delete", "--commit-after", data / "snapshot")
            run(*btrfs, "filesystem", "sync", data)
            await until_healthy(cluster, client)
