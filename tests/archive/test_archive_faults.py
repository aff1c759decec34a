"""Whole nodes with real files and processes, whose archive is frozen, damaged, full or new."""

import asyncio
import contextlib
import copy
import json
import resource
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import api
from tests.support.async_waiting import until as _until
from tests.support.cluster import SETTINGS, ProcessCluster
from tests.support.shards import sharded
from tocsin import AsyncClient, Job, Worker
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli.doctor import _print
from tocsin.cli.doctor._archive import archives
from tocsin.diagnostics import ArchiveStatus
from tocsin_node import disk_space
from tocsin_node.archive import archive, feed, processes, reading, upkeep
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import Unavailable, decode_run
from tocsin_node.config._sections import ArchiveConfig
from tocsin_node.verify.scratch import Scratch

ON = "archive: {enabled: true}\n"
JOB = Job(name="team/job", handler="echo")


def until(condition):
    return _until(condition, every_s=0.05)


@pytest.fixture(autouse=True)
def _hurried(monkeypatch):
    for module, name, value in (
        (archive, "WRITE_EVERY_S", 0.05),
        (archive, "RETRY_S", 0.1),
        (archive, "STALLED_MS", 500),
        (archive, "NICENESS", 0),
        (disk_space, "MEASURE_EVERY_S", 0.1),
        (upkeep, "PAUSE_S", 0.1),
        (upkeep, "ASK_EVERY_MS", 300),
    ):
        monkeypatch.setattr(module, name, value)


@contextlib.asynccontextmanager
async def working(addresses):
    """Yields a client, and a function that executes runs and returns all results so far."""
    results = {}

    async def echo(context, payload):
        results[context.run] = context.run.encode() * 50
        return results[context.run]

    async def execute(count):
        for _ in range(count):
            run = await client.wait_run((await client.trigger(JOB.name)).name)
            assert (run.state.name, run.attempt_count) == ("SUCCEEDED", 1)
        return results

    worker = Worker(addresses)
    worker.add_handler("echo", echo, raw=True)
    async with AsyncClient(addresses) as client:
        await client.apply_job(JOB)
        serving = asyncio.create_task(worker.serve(stop := asyncio.Event()))
        try:
            yield client, execute
        finally:
            stop.set()
            await serving


def addresses(cluster):
    return list(cluster.config.api_addresses().values())


def results_in(rows):
    return sorted((run.name, run.result) for run in (decode_run(each) for (each,) in rows))


async def holds(group, results):
    with contextlib.suppress(Unavailable):
        found = await group.archive.query("SELECT record FROM runs", (), 10)
        gaps = (await group.archive.coverage("team")).gaps
        return results_in(found.rows) == sorted(results.items()) and not gaps


def alarm(group):
    return "\n".join(group.replica.alarms.by_kind(leads=True)["archive"])


@contextlib.contextmanager
def in_each_process(group, begin, end):
    """Applies a fault to the archive's processes, including those that start later."""
    children = [*group.archive._background._children, *group.archive._prompt._children]
    start, struck = processes.subprocess.Popen, [c._running[0] for c in children if c._running]

    def start_struck(command, **options):
        process = start(command, **options)
        if any(command == child._command for child in children):
            struck.append(process)
            begin(process)
        return process

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(processes.subprocess, "Popen", start_struck)
        list(map(begin, struck))
        yield
    list(map(end, struck))


def frozen(group):
    return in_each_process(
        group, lambda p: p.send_signal(signal.SIGSTOP), lambda p: p.send_signal(signal.SIGCONT)
    )


def unable_to_write(group):
    def limit(size):
        return lambda p: resource.prlimit(p.pid, resource.RLIMIT_FSIZE, (size, most))

    _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    return in_each_process(group, limit(0), limit(most))


@contextlib.contextmanager
def short_of_space(group):
    config = group.replica.config
    raft = config.raft.model_copy(update={"disk_min_free_bytes": 2**60})
    group.replica.config = replace(config, raft=raft)  # The engine keeps the setting it was given.
    # Use a copy, because a measurement that is already under way would overwrite this one.
    watch = group.archive.disk
    group.archive.disk = copy.copy(watch)
    group.archive.disk._measure()
    yield
    group.replica.config = config
    group.archive.disk = watch


async def test_runs_continue_while_the_leaders_archive_fails_and_peers_refill_it(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(feed, "BUFFER_BYTES", 30_000)
    config = api.config(tmp_path, 3, more=ON + "limits: {runs_per_job: 1}")
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        leader = await cluster.leader()
        group = cluster.servers[leader].group
        peers = [cluster.servers[each].group for each in await cluster.followers()]
        results = await execute(1)
        await until(lambda: holds(group, results))
        for fault, cause in (
            (frozen, "does not respond"),
            (unable_to_write, "disk I/O error"),
            (short_of_space, "the journal and snapshots need"),
        ):
            with fault(group):
                for _ in range(5):
                    await execute(3)
                    await until(lambda: holds(peers[0], results))
                await until(lambda cause=cause: cause in alarm(group))
                assert group.archive._feed.has_overflowed
                assert group.archive._feed.size_bytes < 35_000
                assert group.archive.status().gap_count
            await until(lambda: holds(group, results))
            await until(lambda: not alarm(group))

        files = list(config.archive_dir(leader).iterdir())
        with frozen(group):
            for path in files:
                with path.open("r+b") as file:
                    file.write(b"x" * path.stat().st_size)
        await execute(3)
        await until(lambda: "was damaged" in alarm(group))
        await until(lambda: holds(group, results))
        for path in files:
            path.unlink(missing_ok=True)
        await until(lambda: not alarm(group))


async def test_a_frozen_process_is_replaced(tmp_path, monkeypatch):
    pool = processes.Pool(tmp_path, count=1)
    try:
        file = await pool.call(Database.file_id)
        pool._children[0]._running[0].send_signal(signal.SIGSTOP)
        with monkeypatch.context() as patch:
            patch.setattr(processes, "CALL_TIMEOUT_S", 0.1)
            with pytest.raises(Unavailable, match="its process failed"):
                await pool.call(Database.file_id)
        assert await pool.call(Database.file_id) == file
    finally:
        await pool.close()


async def test_the_first_start_takes_in_what_memory_holds(tmp_path):
    config = api.config(tmp_path)
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        results = await execute(3)
        snapshots = cluster.servers["n1"].group.engine._parts.snapshots
        snapshots._start_now()
        await until(lambda: snapshots.newest)
    assert not config.archive_dir("n1").exists()
    async with api.running(replace(config, archive=ArchiveConfig(enabled="true"))) as cluster:
        group = cluster.servers["n1"].group
        await until(lambda: holds(group, results))
        found = await group.archive.query("SELECT job, is_imported FROM definitions", (), 10)
        assert found.rows == [(JOB.name, 1)]
        assert (await group.archive.coverage("")).runs_since_ms > 0


async def test_a_deleted_archive_is_logged_and_begins_again(tmp_path, caplog):
    config = api.config(tmp_path, more=ON)
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        results, group = await execute(1), cluster.servers["n1"].group
        await until(lambda: holds(group, results))
        assert "deleted or replaced" not in caplog.text
        config.archive_dir("n1").rename(tmp_path / "trash")
        await until(lambda: holds(group, results))
        assert "deleted or replaced" in caplog.text
        assert "was deleted" in alarm(group)  # No other node has a copy.
    async with api.running(config) as cluster:
        await until(lambda: holds(cluster.servers["n1"].group, results))
        assert not alarm(cluster.servers["n1"].group)


async def test_the_alarm_for_a_deleted_file_ends_with_its_refill(tmp_path, monkeypatch):
    config = api.config(tmp_path, 3, more=ON)
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        results, group = await execute(1), cluster.servers["n1"].group
        await until(lambda: holds(group, results))
        with monkeypatch.context() as patch:
            patch.setattr(upkeep.Upkeep, "_refill", lambda *_: asyncio.sleep(0))
            (config.archive_dir("n1") / "archive-1.db").unlink()
            await until(lambda: "was deleted" in alarm(group))
        await until(lambda: not alarm(group))
        assert await holds(group, results)


async def test_offboarding_reaches_a_shard_and_empties_the_shared_file(tmp_path):
    async with sharded(tmp_path, more=ON, secured=True) as cluster, cluster.client() as client:
        await cluster.place("team", 1)
        await client.apply_access(AccessPolicy(namespaces=[NamespacePolicy("team", ["default"])]))
        await client.create_job(JOB)
        await client.delete_job(JOB.name, keep_archived_runs=False)
        home, shard = (await cluster.leader(0)).group, (await cluster.leader(1)).group

        async def has_definitions(count):
            with contextlib.suppress(Unavailable):
                found = await home.archive.query("SELECT 1 FROM definitions", (), 10)
                return len(found.rows) == count

        await until(lambda: has_definitions(2))
        await client.apply_access(AccessPolicy(namespaces=[NamespacePolicy("team")]))
        await until(lambda: shard.replica.state.access.offboarded_ms("team"))
        await until(lambda: has_definitions(0))


def children_of(pid):
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [child for path in lists for child in path.read_text().split()]


def is_running(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()


async def test_a_node_that_lost_its_disk_rejoins_and_doctor_shows_its_archive(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS.replace("1000", "1") + ON)
    cluster, folder = ProcessCluster(scratch), tmp_path / "data/n3.archive"

    def is_whole():
        with contextlib.closing(Database(folder)) as file, contextlib.suppress(Unavailable):
            rows = file.run(lambda _: file.sql.execute("SELECT record FROM runs").fetchall())
            return results_in(rows) == sorted(results.items())

    try:
        cluster.start()
        async with working(str(scratch.config)) as (_, execute):
            results = await execute(3)
            await until(is_whole)
            helpers = children_of(scratch.processes["n3"].pid)
            assert helpers
            scratch.kill("n3")
            await until(lambda: not any(map(is_running, helpers)))
            for lost in folder, tmp_path / "data/n3":
                shutil.rmtree(lost)
            await execute(3)
            scratch.start_node("n3", "--rejoin")
            await until(is_whole)
            done = await asyncio.to_thread(cluster.tocsin, "doctor", "-o", "json")
        found = [each for each in json.loads(done.stdout)["findings"] if each["check"] == "archive"]
        assert [(each["subject"], each["level"]) for each in found] == [
            (node, "ok") for node in scratch.node_ids
        ]
    finally:
        scratch.stop()


def test_doctor_suggests_an_archive_and_warns_of_gaps_and_nodes_without_one(capsys):
    def check(*statuses):
        return list(
            archives([SimpleNamespace(node_id=f"n{n}", archive=s) for n, s in enumerate(statuses)])
        )

    off, on = ArchiveStatus(), ArchiveStatus(enabled=True)
    assert check(None) == []
    levels = [each.level for each in check(on, off, replace(on, gap_count=1))]
    assert levels == ["ok", "warning", "warning"]
    (over,) = check(replace(on, size_bytes=18 << 20, max_size_bytes=16 << 20))
    assert (over.level, "raise archive.size" in over.fix) == ("warning", True)
    assert check(replace(on, size_bytes=18 << 20, max_size_bytes=20 << 20))[0].level == "ok"
    _print(check(off, off), wide=False)
    assert "archive: {enabled: true}" in capsys.readouterr().out


@pytest.mark.skipif(sys.platform != "linux", reason="reads the CPU time of another process")
async def test_a_process_that_is_slow_but_computes_raises_no_alarm(tmp_path, monkeypatch):
    """As on a busy host, where a process can take half a minute to start."""
    monkeypatch.setattr(archive, "STALLED_MS", 3_000)
    monkeypatch.setattr(processes, "LOOK_EVERY_S", 0.1)
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    config = api.config(tmp_path, 1, more=ON)
    async with api.running(config) as cluster, working(addresses(cluster)) as (_, execute):
        group = cluster.servers[await cluster.leader()].group
        results = await execute(1)
        await until(lambda: holds(group, results))
        slow = asyncio.ensure_future(group.archive.change(reading.query, endless, (), 45))
        await execute(1)
        await until(lambda: group.archive.lag_ms > 4_000)
        assert alarm(group) == ""
        with frozen(group):
            await until(lambda: "does not respond" in alarm(group))
        slow.cancel()
