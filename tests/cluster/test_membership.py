"""Membership changes on real processes and TLS links."""

import asyncio
import shutil

import pytest

from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.folders import lose_folder
from tocsin import ApiError, AsyncClient, Job
from tocsin_node.config import load
from tocsin_node.raft.errors import StartRefused
from tocsin_node.raft.startup import check_start
from tocsin_node.raft.storage.datadir import DataDir
from tocsin_node.recovery import backups, restore
from tocsin_node.runtime.ports import free_ports
from tocsin_node.security import provision
from tocsin_node.verify.scratch import Scratch


def address():
    """A loopback host of its own, so that the ports after the reserved one are free too."""
    (port,) = free_ports(1)
    return f"127.1.{port // 256}.{port % 256}:{port}"


@pytest.fixture
def prod(tmp_path):
    provision.init(tmp_path / "prod", [f"n1={address()}"])
    return tmp_path / "prod"


@pytest.fixture
def scratch(prod):
    made = Scratch(prod.parent, ["n1"], None)
    made.config_of = lambda node: prod / node / "cluster.yaml"
    yield made
    made.stop()


async def test_a_node_grows_into_a_cluster_loses_its_disk_and_leaves(prod, scratch):
    cluster, only_n1 = ProcessCluster(scratch), shutil.copy(prod / "admin.cred", prod.parent)
    scratch.start_node("n1", "--new-cluster")
    async with (
        AsyncClient(credentials=prod / "admin.cred", timeout=PATIENCE_S) as admin,
        AsyncClient(credentials=only_n1, timeout=PATIENCE_S) as idle,
    ):

        async def all_vote():
            return all(m.reachable and not m.join_progress for m in await admin.list_members())

        async def exit_code():
            return await asyncio.to_thread(scratch.processes["n1"].wait, PATIENCE_S)

        await idle.create_job(Job(name="kept", handler="h"))
        for node_id in ("n2", "n3"):
            node = provision.new_node(node_id, address())
            provision.issue(prod, node, days=30)
            await admin.add_member(node_id, node.advertised)
            learner = (await admin.list_members())[-1]
            assert learner.learner
            assert "--join" in learner.join_progress
            scratch.start_node(node_id, "--join")
            await cluster.until(f"{node_id} votes", all_vote)

        for node_id, addresses, reason in (
            ("n4", node.advertised, "MEMBER_CONFLICT"),
            ("../n4", node.advertised, "INVALID_MEMBER"),
            ("n4", {"raft": "no port"}, "INVALID_MEMBER"),
        ):
            with pytest.raises(ApiError) as refused:
                await admin.add_member(node_id, addresses)
            assert refused.value.reason == reason

        # Its file names no other node, so it has to accept a leader that it does not know.
        scratch.kill("n1")
        lose_folder(prod / "n1/data")
        scratch.start_node("n1")
        assert await exit_code() == 1
        scratch.start_node("n1", "--rejoin")
        await cluster.until("n1 votes again", all_vote)

        await admin.transfer_leadership("n1")
        await admin.remove_member("n1")
        assert await exit_code() == 0
        assert "Traceback" not in scratch.tail("n1", 1000)
        with pytest.raises(StartRefused, match="was removed"):
            DataDir.claim(prod / "n1/data/n1", cluster_id="prod", node_id="n1")
        assert (await idle.get_job("kept")).handler == "h"
        assert [member.id for member in await idle.list_members()] == ["n2", "n3"]
        logged = {
            (event.action.rpartition("/")[2], event.target.split()[0])
            async for event in admin.access_log(administrative_only=True)
            if "Member" in event.action
        }
        assert logged == {("AddMember", "n2"), ("AddMember", "n3"), ("RemoveMember", "n1")}


@pytest.mark.parametrize(
    ("node_id", "host"),
    [
        ("n1", "b.example"),
        ("ca", "b.example"),
        ("../x", "b.example"),
        ("n2", ""),
        ("n2", "b:65535"),
    ],
)
def test_a_refused_issue_changes_no_file(prod, node_id, host):
    def files():
        return {path: path.read_bytes() for path in prod.parent.rglob("*") if path.is_file()}

    before = files()
    with pytest.raises(provision.ERRORS):
        provision.issue(prod, provision.new_node(node_id, host), days=30)
    assert files() == before


def test_an_added_node_may_take_a_founders_address_but_cannot_be_restored(prod):
    founder = load(prod / "n1/cluster.yaml").node("n1")
    provision.issue(prod, provision.new_node("n2", founder.raft_address), days=30)
    config = load(prod / "n2/cluster.yaml")
    assert (config.founder_ids, config.node_ids) == (("n1",), ("n1", "n2"))
    with pytest.raises(ValueError, match="without `added`"):
        restore.plan(config, prod / "backup")


def test_start_flags(tmp_path):
    def start(node_id, flag, can_grow=True):
        return check_start(tmp_path, node_id, ["n1"], flag, can_grow=can_grow)

    assert start("n1", None, can_grow=False) is False
    assert start("n2", "join") is True
    for flag in (None, "new-cluster"):
        with pytest.raises(StartRefused, match="--join"):
            start("n2", flag)
    DataDir.claim(tmp_path, cluster_id="prod", node_id="n2").release()
    assert start("n2", "join") is False
    with pytest.raises(StartRefused, match="without --new-cluster"):
        start("n1", "new-cluster")


async def test_a_cluster_restored_from_an_added_members_folder_grows_again(prod, scratch):
    async def grow(node_id):
        """Adds a voter, makes it the leader, and stores a job that is named after it."""
        async with AsyncClient(credentials=prod / "admin.cred", timeout=PATIENCE_S) as admin:

            async def all_vote():
                return all(m.reachable and not m.join_progress for m in await admin.list_members())

            await admin.list_members()
            node = provision.new_node(node_id, address())
            provision.issue(prod, node, days=30)
            await admin.add_member(node_id, node.advertised)
            scratch.start_node(node_id, "--join")
            await ProcessCluster(scratch).until(f"{node_id} votes", all_vote)
            await admin.transfer_leadership(node_id)
            await admin.create_job(Job(name=node_id, handler="h"))
            assert [member.id for member in await admin.list_members()] == ["n1", node_id]
            return [job.name async for job in admin.list_jobs()]

    config = load(prod / "n1/cluster.yaml")
    scratch.start_node("n1", "--new-cluster")
    await grow("n2")
    for node_id in ("n1", "n2"):
        scratch.kill(node_id)
    assert backups.extract(prod / "n2/data/n2", prod / "backup") == []
    lose_folder(prod / "n1/data")
    restore.make(config, "n1", restore.plan(config, prod / "backup"))
    scratch.start_node("n1")
    assert await grow("n3") == ["default/n2", "default/n3"]
