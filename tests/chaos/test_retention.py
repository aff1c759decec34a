"""Three nodes on small volumes run ten times what they retain, and what they hold levels off.

`TOCSIN_RETENTION_ROUNDS` makes the test longer.
"""

import asyncio
import contextlib
import os
from collections import defaultdict

import pytest

from tests.chaos.levels import assert_level, held_by
from tests.support.stored_logs import keys_in
from tests.support.volumes import EXT4, nodes_on_volumes
from tests.support.web_cluster import working
from tocsin import Every, Job, RetryPolicy, RunState, Trigger, Worker

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting an image needs root")

MIB = 1024**2
ROUNDS, RUNS = int(os.environ.get("TOCSIN_RETENTION_ROUNDS", "70")), 50  # for each job in a round
# The stores are full after fifteen rounds, but the freed buffers that glibc keeps grow for longer.
WARM_UP_ROUNDS = 40
SETTINGS = """
raft: {profile: wan, segment: 4MiB, snapshot_every: 2MiB, disk_reserve: 1MiB, disk_min_free: 8MiB}
limits: {runs_per_job: 100, finished_runs: 400}
archive: {enabled: true, size: 4MiB}
run_logs: {count: 400}
"""
# Twenty rounds lie between the medians, so one leaked file or thread in each round is too much.
GROWTH_MAX = {
    "inodes": 10,
    "disk MiB": 5,  # a segment of the journal, and rounding
    "descriptors": 8,
    "threads": 5,
    "processes": 0,
    "MiB": 16,
}


async def talk(context, payload):
    print("a line")
    if payload.startswith(b"a/fails"):
        raise ValueError("as planned")


def job(name, **more):
    once = RetryPolicy(max_attempts=1)
    return Job(name=name, handler="talk", overlap_policy="ALLOW", retry_policy=once, **more)


async def play_round(cluster, client, number):
    """Runs jobs that succeed, fail and are deleted, and reads from the logs and the archive."""
    await client.create_job(job(brief := f"b/brief-{number}"))
    for name in "a/fails", "b/works", brief:
        payloads = (name.encode() + os.urandom(8_000) for _ in range(RUNS))
        batch = await client.trigger_many([Trigger(name, payload=each) for each in payloads])
        runs = await batch.wait(timeout=120)
        state = RunState.FAILED if name == "a/fails" else RunState.SUCCEEDED
        assert [run.state for run in runs] == [state] * RUNS

    async def has_log():
        chunks = [bytes(each) async for each in client.read_log(runs[-1].name, follow=True)]
        return b"".join(chunks) == b"a line\n"

    await cluster.until("the newest run has its log", has_log)
    assert len(await retained(client, "b/works")) >= RUNS
    await client.delete_job(brief, keep_archived_runs=False)


async def retained(client, *jobs):
    return [run for name in jobs async for run in client.list_runs(name, with_archived=True)]


def measure(pid, volume):
    held, disk = held_by(pid), os.statvfs(volume)
    assert disk.f_favail >= 200
    assert disk.f_bavail * disk.f_frsize >= 48 * MIB
    # SQLite's write-ahead log rises and falls, so only the line above limits it.
    passing = sum(path.stat().st_size for path in volume.glob("*.archive/*-wal"))
    held["disk MiB"] = ((disk.f_blocks - disk.f_bfree) * disk.f_frsize - passing) // MIB
    held["inodes"] = disk.f_files - disk.f_ffree
    return held


async def test_what_nodes_hold_levels_off(tmp_path):
    samples, mkfs = defaultdict(list), (*EXT4, "-N3000")
    with nodes_on_volumes(tmp_path, 192 * MIB, SETTINGS, count=3, mkfs=mkfs) as (cluster, *volumes):
        scratch = cluster.scratch
        worker = Worker(str(scratch.config), credentials=scratch.credentials, slots=16)
        worker.add_handler("talk", talk, raw=True)
        async with cluster.client() as client:
            await cluster.leader(client)
            for namespace in "ab":
                done = cluster.tocsin("access", "grant", namespace, "--queue", "default")
                assert done.returncode == 0, done.stderr
            for each in job("a/fails"), job("b/works"), job("b/tick", schedules=[Every("2s")]):
                await client.create_job(each)
            # A node starts further readers of its archive only when calls overlap.
            await asyncio.gather(*(retained(client, "b/works") for _ in range(4)))
            with open(os.devnull, "w") as null, contextlib.redirect_stdout(null):  # noqa: ASYNC230
                async with working(worker):
                    for number in range(ROUNDS):
                        await play_round(cluster, client, number)
                        assert not scratch.dead()
                        for node, volume in zip(scratch.node_ids, volumes, strict=True):
                            if number >= WARM_UP_ROUNDS:
                                samples[node].append(measure(scratch.processes[node].pid, volume))
            runs = await retained(client, "a/fails", "b/works", "b/tick")
            reports = await asyncio.gather(*map(client.node_diagnostics, scratch.node_ids))
        logs = {key for each in volumes for path in each.glob("*/logs") for key in keys_in(path)}
    print(f"\n{3 * ROUNDS * RUNS} runs, of which {len(runs)} and {len(logs)} logs are retained")
    assert len(logs) >= 400
    assert_level(samples, GROWTH_MAX)
    assert 10 * max(len(runs), len(logs)) <= 3 * ROUNDS * RUNS
    assert not {"disk", "archive", "web"} & {k for r in reports for k in r.alarm_kinds.values()}
