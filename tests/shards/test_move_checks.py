"""What a move checks before it starts, and calls that must survive one."""

import sys

import pytest

from tests.service.test_clock import WrongClock
from tests.support.api import DEADLINE_S, until
from tests.support.shards import sharded
from tocsin import Job
from tocsin._platform import memory
from tocsin.errors import FailedPrecondition
from tocsin.shards import MoveState
from tocsin_node.core import command as c
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.sharding import ShardState
from tocsin_node.raft.storage.disk import DISK
from tocsin_node.service._pages import Slice
from tocsin_node.service.runs.reads import RunReads
from tocsin_node.shards.moving.driver import Driver
from tocsin_node.shards.spanning import export

MIB = 1 << 20
DAY_MS = 86_400_000


async def move(client, namespace, to):
    return await client.wait_for_move(await client.move_namespaces([namespace], to=to), timeout=20)


async def store_2_mib(cluster, client):
    await cluster.place("big", 0)
    jobs = [Job(name=f"big/j{n}", handler="h", payload=bytes([n]) * (MIB // 8)) for n in range(16)]
    await client.apply_jobs(jobs, check=True)


async def assert_refused(client, words):
    for validate_only in True, False:
        with pytest.raises(FailedPrecondition, match=words):
            await client.move_namespaces(["big"], to=1, validate_only=validate_only)
    assert await client.list_moves() == []


def set_room(monkeypatch, cluster, node, room):
    """Sets the space above `raft.disk_min_free` on a node's disk to what `room` returns."""
    least, real = cluster.config.raft.disk_min_free_bytes, DISK.free_bytes
    folders = {each.config.node_data_dir(node) for each in cluster.shards.values()}
    monkeypatch.setattr(
        DISK, "free_bytes", lambda path: least + room() if path in folders else real(path)
    )


async def test_a_move_is_refused_if_a_follower_lacks_disk_space_or_memory(tmp_path, monkeypatch):
    async with sharded(tmp_path, 2, nodes=3) as cluster, cluster.client() as client:
        await store_2_mib(cluster, client)
        follower = max(set(cluster.config.node_ids) - {await cluster.shards[1].leader()})
        with monkeypatch.context() as patch:
            set_room(patch, cluster, follower, lambda: 5 * MIB)
            await assert_refused(client, f"node {follower} has 5MiB.*raft.disk_min_free.* 8MiB")
            set_room(patch, cluster, follower, lambda: -100 * MIB)
            await assert_refused(client, "; free at least 108MiB there, or lower raft")
        with monkeypatch.context() as patch:
            patch.setattr(memory, "available_bytes", lambda: 3 * MIB)
            await assert_refused(client, "has 3MiB of memory.* 6MiB")
        for shard in cluster.shards.values():
            await shard.stop_node(follower)
        assert (await move(client, "big", 1)).state is MoveState.DONE


@pytest.mark.parametrize("room", [MIB // 2, -1])
async def test_a_move_aborts_if_the_disk_fills_during_the_copy(tmp_path, monkeypatch, room):
    """With little room the driver's check stops it, and with none the target's log does."""
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await store_2_mib(cluster, client)
        target = (await cluster.leader(1)).group.replica
        pieces = target.state.transfers.pieces
        set_room(monkeypatch, cluster, "n1", lambda: room if pieces else 1_000 * MIB)
        if room > 0:
            monkeypatch.setattr("tocsin_node.shards.moving.driver.RECHECK_BYTES", MIB)
        else:
            target.subscribe(lambda changes: target.engine._parts.disk_monitor.check())
        ended = await move(client, "big", 1)
        assert ended.state is MoveState.ABORTED
        assert "raft.disk_min_free" in ended.detail
        assert not pieces
        assert len([job async for job in client.list_jobs("big")]) == 16


async def test_a_move_is_refused_if_the_target_is_at_a_limit(tmp_path):
    limits = "limits: {jobs: 20}"
    async with sharded(tmp_path, 2, more=limits) as cluster, cluster.client() as client:
        await store_2_mib(cluster, client)
        await cluster.place("full", 1)
        await client.apply_jobs([Job(name=f"full/j{n}", handler="h") for n in range(5)])
        await assert_refused(client, "room for 15 jobs, and needs it for 16 jobs")


@pytest.mark.parametrize("ahead", [(0,), (1,), (0, 1)])
async def test_a_move_is_refused_while_a_cluster_time_stands_still(tmp_path, ahead):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await store_2_mib(cluster, client)
        later_ms = (await cluster.state(0)).time_ms + DAY_MS
        for shard in ahead:
            (await cluster.leader(shard)).group.replica.clock.observe(later_ms)
        await assert_refused(client, f"cluster time of shard {ahead[0]} is .* ahead")


async def test_shards_wait_for_the_confirmation_of_a_jump_and_follow_it_together(tmp_path):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await store_2_mib(cluster, client)
        host = WrongClock()
        host.off_ms = 3 * DAY_MS
        clocks = [(await cluster.leader(shard)).group.replica.clock for shard in (0, 1)]
        for clock in clocks:
            clock.host = host
        await until(lambda: all(clock.awaits_confirmation for clock in clocks))
        await assert_refused(client, "cluster time of shard . is not known")
        with pytest.raises(FailedPrecondition, match="the wall clocks have jumped"):
            await client.add_shard()
        await client.trust_clock("n1")
        assert all(abs(clock.now_ms() - host.wall_ms()) < 1_000 for clock in clocks)
        assert (await move(client, "big", 1)).state is MoveState.DONE


async def test_namespaces_whose_first_write_was_lost_can_leave_their_shard(tmp_path):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        for name in "alone", "tied1", "tied2":
            await cluster.execute(0, c.PlaceNamespace(name, 1))
        for name in "tied1", "tied2":
            (await cluster.state(0)).access.put(NamespacePolicy(name, fence_prefixes=("db/",)))
        assert await (await cluster.leader()).shards.copies.behind(1, timeout_s=DEADLINE_S) == []
        planned = await client.move_namespaces(["tied1"], to=0, validate_only=True)
        assert planned.namespaces == ("tied1", "tied2")
        plan = await client.plan_balance(empty_shards=[1])
        assert sorted(each.namespaces for each in plan) == [("alone",), ("tied1", "tied2")]
        for each in plan:
            assert (await move(client, each.namespaces[0], 0)).state is MoveState.DONE
        await cluster.execute(0, c.SetShardState(1, ShardState.REMOVED))


async def with_finished_runs(cluster, client):
    await cluster.place("a", 0)
    await client.create_job(Job(name="a/job", handler="h"))
    names = [run.name for run in await client.trigger_many(["a/job"] * 3)]
    await client.cancel_runs(names)
    return sorted(names)


async def test_an_export_continues_if_its_run_moves_away_during_a_pause(tmp_path, monkeypatch):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        names, home, moves = await with_finished_runs(cluster, client), await cluster.state(0), []
        read = export.ShardExport.read.__code__

        async def pause(self):
            is_export = sys._getframe(1).f_code is read
            if is_export and not moves:
                moves.append(await client.move_namespaces(["a"], to=1))
                await until(lambda: not home.jobs)

        monkeypatch.setattr(Slice, "pause_if_expired", pause)
        pages = [page async for page in client.export_runs()]
        assert moves
        assert sorted(run.name for page in pages for run in page.runs) == names


@pytest.mark.parametrize("parent", ["", "a"])
async def test_a_read_that_misses_a_moved_record_is_repeated(tmp_path, monkeypatch, parent):
    real, hooks = RunReads.ListRuns, []

    async def list_runs(self, request, context):
        if hooks and "a/job" in self._replica.state.jobs:
            await hooks.pop()()
            self._replica.state.jobs["a/job"]
        return await real(self, request, context)

    monkeypatch.setattr(RunReads, "ListRuns", list_runs)
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        names = await with_finished_runs(cluster, client)
        hooks.append(lambda: move(client, "a", 1))
        assert sorted([run.name async for run in client.list_runs(parent)]) == names
        assert not hooks


async def test_a_move_aborts_for_a_tie_that_was_made_before_its_seal(tmp_path, monkeypatch):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await with_finished_runs(cluster, client)
        await cluster.place("b", 0)
        seal = Driver._seal

        async def tie_and_seal(self, departure):
            await client.apply_job(Job(name="b/job", handler="h", after=["a/job"]))
            await seal(self, departure)

        monkeypatch.setattr(Driver, "_seal", tie_and_seal)
        ended = await move(client, "a", 1)
        assert ended.state is MoveState.ABORTED
        assert "namespace b is now tied to the move" in ended.detail
        assert (await cluster.state(0)).sharding.owns("a")


async def test_the_purge_of_a_moved_namespace_scans_no_jobs_in_an_entry(tmp_path, monkeypatch):
    class NoScans(dict):
        def __setitem__(self, namespace, names):
            scans.append(namespace)
            super().__setitem__(namespace, names)

    scans = []
    monkeypatch.setattr("tocsin_node.shards.moving.driver.PURGED_JOBS", 5)
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await store_2_mib(cluster, client)
        await with_finished_runs(cluster, client)
        home = await cluster.state(0)
        home.transfers.purging = NoScans()
        assert (await move(client, "big", 1)).state is MoveState.DONE
        assert (list(home.jobs), scans) == (["a/job"], [])


V1 = "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"


@pytest.mark.parametrize("files", [("", "memory.max", "memory.current", ""), V1])
def test_available_memory_is_the_least_of_the_host_and_the_cgroups(tmp_path, files):
    controller, limit, usage, prefix = files
    assert memory.available_bytes(tmp_path) is None
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemTotal: 99 kB\nMemAvailable:  8 kB\n")
    (tmp_path / "proc/self/cgroup").write_text(f"2:cpu:/other\n1:{controller}:/pod/node\n")
    assert memory.available_bytes(tmp_path) == 8_192
    for name, most in ("pod", "5000"), ("pod/node", "max"):
        folder = tmp_path / "sys/fs/cgroup" / controller / name
        folder.mkdir(parents=True)
        (folder / limit).write_text(f"{most}\n")
        (folder / usage).write_text("4000\n")
        (folder / "memory.stat").write_text(f"{prefix}active_file 20\n{prefix}inactive_file 3\n")
    assert memory.available_bytes(tmp_path) == 1_023
