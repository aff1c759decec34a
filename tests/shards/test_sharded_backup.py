"""Backing up and restoring a cluster with shards."""

import asyncio
import contextlib
import json
import shutil

import pytest
from click.testing import CliRunner

from tests.support.api import refusal, until
from tests.support.released import python, release, released
from tests.support.shard_processes import ShardedCluster
from tests.support.shards import sharded
from tocsin import ApiError, Job, RunState
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli import cli
from tocsin.v1 import cluster_pb2
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.core.command import ActivateArrival, BeginExclusive, EndExclusive, PlaceNamespace
from tocsin_node.core.movement import ExclusiveKind, Step
from tocsin_node.raft.errors import NotLeader
from tocsin_node.replica import Refused, Replica
from tocsin_node.shards.backup import bundle, files, online
from tocsin_node.shards.process import folders
from tocsin_node.verify.scratch import Scratch

__all__ = ["release", "released"]


def tocsin(*words, exit_code=0):
    """The JSON output and the messages of an offline command."""
    done = CliRunner().invoke(cli, [*map(str, words), "-o", "json"], catch_exceptions=False)
    assert done.exit_code == exit_code, done.output
    return json.loads(done.stdout or "null"), done.stderr


async def fill(cluster, client, **fields):
    """Gives each shard N the job sN/job, on the queue qN."""
    policies = [NamespacePolicy(f"s{shard}", [f"q{shard}"]) for shard in cluster.shards]
    await client.apply_access(AccessPolicy(namespaces=policies), merge=True)
    for shard in cluster.shards:
        await cluster.place(f"s{shard}", shard)
        job = Job(name=f"s{shard}/job", handler="shell", queue=f"q{shard}", **fields)
        await client.create_job(job)


async def stop(cluster):
    await asyncio.gather(*map(cluster.stop_shard, cluster.shards))


async def test_any_port_gives_all_shards_and_a_paused_restore_holds_them_all(tmp_path):
    file, config = tmp_path / "backup", ("-c", tmp_path / "cluster.yaml")
    async with sharded(tmp_path, 3, secured=True) as cluster:
        async with cluster.client(2) as client:
            await fill(cluster, client)
            issued = await client.create_token("ci", ["monitor"])
            made = await client.backup(file)
        assert (await cluster.state()).moves.exclusive is None
        shown, _ = tocsin("backup", "check", file)
        assert [(each["id"], each["jobCount"]) for each in shown["shards"]] == [
            (shard, "1") for shard in range(3)
        ]
        assert (shown["sha256"], shown["jobCount"]) == (made.sha256, "3")

        stubs = cluster.shards[1].connect("n1", issued.secret)
        call = stubs.cluster.StreamSnapshot(cluster_pb2.StreamSnapshotRequest())
        assert (await refusal(call.read())).reason == "PERMISSION_DENIED"
        await stubs.channel.close()

        await stop(cluster)
        data = cluster.config.data_dir
        shutil.move(data / "n1", tmp_path / "old")
        assert "n1.shard-1 is not empty" in tocsin("restore", file, *config, exit_code=1)[1]
        assert not (data / "n1").exists()
        shutil.rmtree(data)
        floor = 2**60
        options = "restore", file, *config, "--paused", "--floor", floor
        first, _ = tocsin(*options)
        assert (first["shards"], first["lostNamespaces"]) == ([0, 1, 2], [])
        shutil.rmtree(data / "n1.shard-2")  # as if it had been interrupted
        assert folders.lost_shards(data, "n1") == [2]
        assert tocsin(*options)[0] == first

        for shard in (2, 1, 0):  # so that nothing can have come from home
            await cluster.start_shard(shard)
            state = await cluster.state(shard)
            assert (list(state.jobs), state.incarnation) == (
                [f"s{shard}/job"],
                first["incarnation"],
            )
            assert state.index > floor
            assert {name for (_, name), gate in state.gates.items() if gate.paused} == {
                f"q{each}" for each in range(3)
            }
            assert state.access.tokens[issued.token.id].suspended
        async with cluster.client() as client:
            await client.reactivate_tokens((await client.get_access()).tokens)
            await client.resume_queue("q2")
        state = await cluster.state(2)
        await until(lambda: sum(gate.paused for gate in state.gates.values()) == 2)
        assert not state.access.tokens[issued.token.id].suspended


async def test_a_backup_holds_back_placements_and_never_omits_a_shard(tmp_path, monkeypatch):
    file = tmp_path / "backup"
    async with sharded(tmp_path) as cluster, cluster.client() as client:
        engine, proceed = (await cluster.leader(1)).group.engine, asyncio.Event()
        home, write = await cluster.state(), engine.backup

        async def slow(path):
            await proceed.wait()
            return await write(path)

        monkeypatch.setattr(engine, "backup", slow)
        backup = asyncio.create_task(client.backup(file))
        await until(lambda: home.moves.exclusive)
        with pytest.raises(Refused, match="until the backup has ended"):
            await cluster.execute(0, PlaceNamespace("new", 1))
        await cluster.execute(0, EndExclusive(ExclusiveKind.BACKUP, home.moves.exclusive.holder))
        proceed.set()
        with pytest.raises(ApiError, match="moves could not be held back"):
            await backup

        monkeypatch.setattr(online, "WAIT_S", 0)
        await cluster.execute(0, BeginExclusive(ExclusiveKind.TZDATA, "other", 60_000))
        with pytest.raises(ApiError, match="tzdata update is in progress"):
            await client.backup(file)
        await cluster.execute(0, EndExclusive(ExclusiveKind.TZDATA, "other"))

        await cluster.stop_shard(1)
        with pytest.raises(ApiError, match="shard 1 is unavailable"):
            await client.backup(file)
        assert not file.exists()
        await cluster.place("new", 0)


@pytest.mark.parametrize("step", ["catch up", "write"])
async def test_home_alone_is_no_backup_if_the_first_shard_is_added_meanwhile(
    tmp_path, monkeypatch, step
):
    file = tmp_path / "backup"
    async with sharded(tmp_path, 1) as cluster, cluster.client() as client:
        server, reached, proceed = await cluster.leader(), asyncio.Event(), asyncio.Event()
        owner, name = (
            (server.group.engine, "backup")
            if step == "write"
            else (server.shards.backup, "_catch_up")
        )
        original = getattr(owner, name)

        async def delayed(*arguments):
            reached.set()
            await proceed.wait()
            return await original(*arguments)

        monkeypatch.setattr(owner, name, delayed)
        backup = asyncio.create_task(client.backup(file))
        await until(reached.is_set)
        await cluster.place("new", await cluster.add_shard())
        proceed.set()
        with pytest.raises(ApiError, match="a shard was added; take it again"):
            await backup
        assert not file.exists()
        assert (await cluster.state()).backup_time_ms == 0

        await client.backup(file)
        assert [each["id"] for each in tocsin("backup", "check", file)[0]["shards"]] == [0, 1]


async def test_survivors_are_merged_and_a_lost_shard_is_given_up(tmp_path):
    old, part, merged = tmp_path / "old", tmp_path / "part", tmp_path / "merged"
    async with sharded(tmp_path, 3, secured=True) as cluster:
        async with cluster.client() as client:
            await fill(cluster, client)
            await client.backup(old)
            await client.create_job(Job(name="s1/later", handler="h", queue="q1"))
        data = cluster.config.data_dir
        await cluster.stop_shard(0)
        assert "is in use" in tocsin("backup", "extract", data / "n1", part, exit_code=1)[1]
    assert tocsin("backup", "extract", data / "n1", merged)[0]["jobCount"] == "4"

    def restore(file, *words, **expected):
        place = "-c", tmp_path / "cluster.yaml", "--data-dir", tmp_path / "new"
        return tocsin("restore", file, *place, *words, **expected)

    alone, _ = tocsin("backup", "extract", data / "n1.shard-1", part, exit_code=1)
    assert alone["missingShards"] == [0, 2]
    assert "only a whole cluster" in restore(part, "--without-shard", 2, exit_code=1)[1]

    shutil.rmtree(data / "n1.shard-2/journal")
    shown, notes = tocsin("backup", "extract", data / "n1", part, "--force", exit_code=1)
    assert shown["missingShards"] == [2]
    assert "shard 2 is left out" in notes
    assert "exists" in tocsin("backup", "merge", old, part, "--to", merged, exit_code=1)[1]
    shown, notes = tocsin("backup", "merge", old, part, "--to", merged, "--force")
    assert [each["jobCount"] for each in shown["shards"]] == ["1", "2", "1"]
    assert f"shard 2: from {old}" in notes

    assert "--without-shard 2" in restore(part, exit_code=1)[1]
    assert "does not lack" in restore(merged, "--without-shard", 2, exit_code=1)[1]
    made, notes = restore(part, "--without-shard", 2)
    assert (made["shards"], made["lostNamespaces"]) == ([0, 1], ["s2"])
    assert "namespace s2 has no complete copy" in notes
    assert folders.read_roster(tmp_path / "new/n1") == folders.Roster((1,), (2,))
    same = "--at", made["firstIndex"], "--incarnation", made["incarnation"]
    assert "is not the backup" in restore(merged, *same, exit_code=1)[1]
    low = "--at", 1, "--incarnation", "drill"
    assert "cannot start at 1" in restore(merged, *low, exit_code=1)[1]

    whole = merged.read_bytes()
    last = bundle.parts(merged)[-1].offset
    for at in (*range(8, 60, 3), last + 10, (last + len(whole)) // 2, len(whole) - 1):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            part.write_bytes(damaged)
            assert "damaged" in tocsin("backup", "check", part, exit_code=1)[1]
    first, second, third = bundle.parts(merged)
    bundle.write(part, {0: first, 1: third, 2: second})
    with pytest.raises(ValueError, match="lists shard 1, but that part holds shard 2"):
        files.check(part)


async def test_a_move_that_was_under_way_is_settled_and_can_be_made_again(tmp_path, monkeypatch):
    file = tmp_path / "backup"
    async with sharded(tmp_path, 3, secured=True) as cluster:
        async with cluster.client() as client:
            await fill(cluster, client)
            target, execute = (await cluster.leader(2)).group.replica, Replica.execute_many

            async def never_activates(batch, **options):
                if isinstance(batch[0], ActivateArrival):
                    raise NotLeader(None, 0)
                return await execute(target, batch, **options)

            monkeypatch.setattr(target, "execute_many", never_activates)
            await client.move_namespaces(["s1"], to=2)
            moves = (await cluster.state(1)).moves
            await until(lambda: moves.departure and moves.departure.step is Step.RELEASED)
        await stop(cluster)
        tocsin("backup", "extract", tmp_path / "data/n1", file)
        shutil.rmtree(tmp_path / "data")
        made, _ = tocsin("restore", file, "-c", tmp_path / "cluster.yaml", "--no-paused")
        assert (made["movedBackNamespaces"], made["lostNamespaces"]) == (["s1"], [])

        await asyncio.gather(*map(cluster.start_shard, cluster.shards))
        async with cluster.client() as client:
            await client.trigger("s1/job")
            await client.wait_for_move(await client.move_namespaces(["s1"], to=2))
            assert len([run async for run in client.list_runs("s1")]) == 1
        assert set((await cluster.state(2)).jobs) == {"s1/job", "s2/job"}


async def test_real_processes_restore_a_released_clients_backup_under_a_worker(tmp_path, released):
    file, marker = tmp_path / "backup", tmp_path / "restored"
    payload = ShellPayload(command=f"test -e {marker} || sleep 600").to_json_bytes()
    cluster = ShardedCluster(scratch := Scratch(tmp_path, ["n1", "n2", "n3"], None))
    options = {"secured": True, "timeout": "[1s, 2s]", "more": "retry: {initial: 100ms}"}
    runs = []

    async def all_are(state):
        with contextlib.suppress(ApiError):
            runs[:] = [await client.get_run(name) for name in held]
            return all(run.state is state for run in runs)
        return False

    async def are_listed():
        with contextlib.suppress(ApiError):
            restored = (await client.cluster_status()).restored
            return restored and sorted(restored.in_flight_runs) == held
        return False

    async with contextlib.AsyncExitStack() as stack:
        stack.callback(scratch.stop)
        async with sharded(tmp_path, nodes=3, **options) as old:  # in this process, to save time
            scratch.credentials = admin = old.shards[0].admin_file
            client = await stack.enter_async_context(old.client())
            await fill(old, client, payload=payload)
            worker = ["worker", "shell", "--queue", "q0", "--queue", "q1", "--slots", "4"]
            scratch.start("w1", ["-m", "tocsin", *worker])
            held = [(await client.trigger(f"s{shard}/job")).name for shard in old.shards]
            await cluster.until("the runs are leased", lambda: all_are(RunState.LEASED))
            words = "-m", "tocsin", "cluster", "backup", file, "--credentials", admin
            await asyncio.to_thread(python, released, *words)
            await client.create_job(Job(name="s1/lost", handler="h", queue="q1"))
            highest = max(server.group.replica.state.index for server in old.servers())

        shutil.move(tmp_path / "data", tmp_path / "old")
        made, _ = tocsin("restore", file, "-c", scratch.config, "--node", "n1", "--no-paused")
        assert made["inFlightRuns"] == held
        same = "--at", made["firstIndex"], "--incarnation", made["incarnation"]
        for node_id in ("n2", "n3"):
            tocsin("restore", file, "-c", scratch.config, "--node", node_id, *same)
        marker.touch()
        cluster.start()
        await cluster.until("the runs succeed", lambda: all_are(RunState.SUCCEEDED))
        assert all(run.attempts[-1].fencing_token > highest for run in runs)
        await cluster.until("the status lists the interrupted runs", are_listed)
        assert [job.name async for job in client.list_jobs()] == ["s0/job", "s1/job"]
