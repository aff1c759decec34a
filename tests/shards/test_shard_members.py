"""Every shard has home's members, and no process votes from an empty folder."""

import asyncio
import shutil

import pytest
from click.testing import CliRunner

from tests.support.api import until
from tests.support.shard_hosts import eventually, hosts
from tocsin import FailedPrecondition, InvalidArgument
from tocsin._transport.addresses import shift_port
from tocsin.cli import cli
from tocsin_node.raft.errors import StartRefused, WrongDataDir
from tocsin_node.raft.storage.datadir import DataDir, is_rejoining
from tocsin_node.shards.process import folders
from tocsin_node.shards.process.startup import check_shard_start, check_sharded_start


async def test_members_change_in_every_shard_and_found_the_next_one(tmp_path):
    async with hosts(tmp_path, 1) as cluster:
        client = cluster.client
        await cluster.add_shard()
        offset = (await client.list_shards())[1].port_offset
        taken = {
            key: shift_port(at, offset) for key, at in cluster.config.advertised()["n1"].items()
        }
        with pytest.raises(InvalidArgument, match="shard 1 on n1"):
            await client.add_member("n2", taken)
        with client._pinned(1), pytest.raises(FailedPrecondition, match="same members"):
            await client.remove_member("n1")

        cluster.held = {("n2", 1)}
        await cluster.join("n2")

        async def waits_for_the_shard():
            return (await client.list_members())[1].join_progress.startswith("shard 1: ")

        await eventually(waits_for_the_shard)
        with pytest.raises(FailedPrecondition, match="shard 1 would have no quorum without n1"):
            await client.remove_member("n1")
        cluster.held = set()
        await cluster.whole()
        await client.remove_member("n1")
        assert await cluster.voters(0) == await cluster.voters(1) == {"n2"}
        await until(lambda: "n2" in client._pool.nodes)  # a removed node lingers for that long
        await cluster.stop("n1")

        await cluster.add_shard()
        assert list(folders.read_plan(cluster.configs["n2"], "n2", 2).founders) == ["n2"]
        await cluster.join("n3")  # whose cluster file does not list n2

        async def has_joined():
            return all([await cluster.voters(each) == {"n2", "n3"} for each in range(3)])

        await cluster.whole()
        await eventually(has_joined)


async def test_a_removal_that_a_shard_missed_completes_by_itself(tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin_node.shards.control.members.FOLLOW_WAIT_S", 0.2)
    async with hosts(tmp_path, 3) as cluster:
        await cluster.add_shard()
        for node_id in cluster.config.node_ids:
            await cluster.stop_shard(node_id, 1)
        with pytest.raises(FailedPrecondition, match="not yet from shard 1"):
            await cluster.client.remove_member("n3")
        cluster.held = set()

        async def is_removed():
            return await cluster.voters(1) == {"n1", "n2"}

        await eventually(is_removed)


async def test_a_lost_folder_is_replaced_only_on_request(tmp_path):
    async with hosts(tmp_path, 3) as cluster:
        await cluster.add_shard()
        home = cluster.config
        shard_folder = folders.shard_folder(home.data_dir, "n3", 1)
        await until(lambda: folders.read_roster(home.node_data_dir("n3")).active)
        await cluster.stop("n3")
        with pytest.raises(StartRefused, match="start the node without --rejoin"):
            check_sharded_start(home, "n3", "rejoin")

        shutil.rmtree(shard_folder)
        shard_folder.mkdir()  # as a mount point without its disk
        assert folders.is_sharded(home.data_dir, "n3")
        with pytest.raises(StartRefused, match="disk is mounted"):
            check_shard_start(home, "n3", 1, None)
        await cluster.start("n3", "join")  # which may stay in a service definition
        await until(lambda: cluster.alarms("n3", "shard_data"))
        assert not list(shard_folder.iterdir())
        await cluster.stop("n3")

        async def votes_again():
            await until(lambda: ("n3", 1) in cluster.servers and not is_rejoining(shard_folder))
            await until(lambda: not folders.read_roster(home.node_data_dir("n3")).rejoin)
            assert not cluster.alarms("n3", "shard_data")
            await cluster.stop("n3")

        check_sharded_start(home, "n3", "rejoin")
        await cluster.start("n3", "rejoin")
        await votes_again()

        # The whole disk is lost, and the rejoin is interrupted while the shard cannot be asked.
        shutil.rmtree(shard_folder)
        shutil.rmtree(home.node_data_dir("n3"))
        await asyncio.gather(cluster.stop_shard("n1", 1), cluster.stop_shard("n2", 1))
        await cluster.start("n3", "rejoin")
        await until(lambda: cluster.servers["n3", 0].group.engine.has_vote)
        await until(lambda: cluster.alarms("n3", "shard_data"))
        await cluster.stop("n3")
        cluster.held = set()
        await cluster.start("n3")
        await votes_again()


async def test_a_rotation_checks_the_process_of_every_shard(tmp_path):
    async with hosts(tmp_path, 1) as cluster:
        await cluster.add_shard()
        folder, admin = cluster.config.certs_dir, tmp_path / "admin.cred"

        async def rotate(step):
            arguments = ["--credentials", admin, "--timeout", "1s", "certs", "rotate", folder, step]
            return await asyncio.to_thread(CliRunner().invoke, cli, list(map(str, arguments)))

        for task in cluster.servers["n1", 1]._polling:
            task.cancel()
        ca = (folder / "ca.crt").read_bytes()

        async def succeeds(step):
            return (await rotate(step)).exit_code == 0

        await eventually(lambda: succeeds("trust"))
        await until(lambda: cluster.servers["n1", 0].certificates.current.pem.ca != ca)

        async def is_held_back():
            result = await rotate("reissue")
            assert result.exit_code != 0
            return "node n1 does not trust the new CA" in result.stderr

        await eventually(is_held_back)
        await cluster.stop_shard("n1", 1)
        cluster.held = set()
        await eventually(lambda: succeeds("reissue"))


@pytest.mark.parametrize(("made", "claimed"), [(0, 1), (1, 0), (1, 2)])
def test_a_folder_belongs_to_one_shard(tmp_path, made, claimed):
    DataDir.claim(tmp_path, cluster_id="c", node_id="n1", shard_id=made).release()
    for rejoin in (False, True):
        with pytest.raises(WrongDataDir, match=f"belongs to shard {made}, not to shard {claimed}"):
            DataDir.claim(tmp_path, cluster_id="c", node_id="n1", shard_id=claimed, rejoin=rejoin)
