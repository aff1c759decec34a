"""A node that returns with less than it had stored is refused; one that only crashed is not."""

import shutil

import pytest

from tocsin_node.raft import _replication
from tocsin_node.raft._frames import LogState, Progress
from tocsin_node.raft._progress import ProgressFile, describe_loss
from tocsin_node.raft._rollback import RollbackGuard
from tocsin_node.raft.errors import LogConflict, WrongDataDir


async def write(cluster, *commands):
    leader = await cluster.leader()
    for command in commands:
        await leader.engine.propose(command)
    await cluster.until(lambda: all(m.values == leader.values for m in cluster.members.values()))


async def start_and_copy(cluster, *, leader="n1", copied="n2"):
    """Copies the folder of a running node, as a VM snapshot does."""
    await cluster.start()
    await cluster.followers()
    await (await cluster.leader()).engine.transfer(leader)
    await write(cluster, b"k=old")
    ignore = shutil.ignore_patterns("*.tmp")
    shutil.copytree(cluster.folder / copied, cluster.folder / "copy", ignore=ignore)


async def start_from_copy(cluster, node_id):
    shutil.rmtree(cluster.folder / node_id)
    shutil.copytree(cluster.folder / "copy", cluster.folder / node_id)
    await cluster.start(node_id)
    return cluster.members[node_id]


async def rejoin(cluster, node_id):
    shutil.rmtree(cluster.folder / node_id)
    member = cluster.members[node_id] = cluster.make(node_id, rejoin=True)
    await member.engine.start()
    await cluster.until(lambda: member.engine.has_vote and member.values == {"k": "new"})


def fault(member, node_id):
    return next(p.replication_fault for p in member.engine.peer_status() if p.id == node_id)


@pytest.mark.parametrize("copied", ["n1", "n2", "n3"], ids=["listener", "leader", "caller"])
async def test_an_older_copy_stops_stays_refused_and_rejoins(new_cluster, copied):
    cluster = new_cluster(3)
    await start_and_copy(cluster, leader="n2", copied=copied)
    await write(cluster, b"k=new")
    await cluster.stop(copied)
    others = list(cluster.members.values())
    old = await start_from_copy(cluster, copied)
    await cluster.until(lambda: old.fatal)
    assert isinstance(old.fatal[0], WrongDataDir)
    assert f"tocsin node --node {copied} --rejoin" in str(old.fatal[0])
    await cluster.until(lambda: any("older copy" in fault(other, copied) for other in others))
    await cluster.stop(copied)
    with pytest.raises(WrongDataDir, match="older copy"):
        await cluster.make(copied).engine.start()
    await rejoin(cluster, copied)
    assert [fault(other, copied) for other in others] == ["", ""]


@pytest.mark.parametrize("restarted", [False, True], ids=["same start", "earlier start"])
@pytest.mark.parametrize("witness", ["n1", "n3"], ids=["leader", "follower"])
async def test_any_peer_detects_an_older_copy_after_its_own_restart(
    new_cluster, witness, restarted
):
    cluster = new_cluster(3)
    await start_and_copy(cluster)
    if restarted:
        await cluster.stop("n2")
        await cluster.start("n2")
    await write(cluster, b"k=new")
    engine = cluster.members[witness].engine
    await cluster.until(lambda: engine._parts.guard._records["n2"].committed == engine.last_index)
    await cluster.stop()
    await cluster.start(witness)
    old = await start_from_copy(cluster, "n2")
    await cluster.until(lambda: old.fatal)
    assert f"according to node {witness}" in str(old.fatal[0])


@pytest.mark.parametrize(("lost", "later"), [(3, 0), (3, 8), (50, 0)])
async def test_a_node_with_entries_that_the_cluster_lost_stops_and_keeps_them(
    new_cluster, lost, later
):
    cluster = new_cluster(3, snapshot_every_entries=20)
    await start_and_copy(cluster)
    await cluster.stop("n3")
    await write(cluster, *[b"k=new"] * lost)
    last_index = cluster.members["n1"].engine.last_index
    await cluster.stop()
    await cluster.start("n3")
    await start_from_copy(cluster, "n2")
    await write(cluster, *[b"other=1"] * later)
    for _ in range(2):
        await cluster.start("n1")
        holder = cluster.members["n1"]
        await cluster.until(lambda: cluster.members["n1"].fatal)
        assert isinstance(holder.fatal[0], LogConflict)
        assert holder.engine.last_index == last_index
        await cluster.stop("n1")
    await write(cluster, b"still=running")
    assert not any(member.fatal for member in cluster.members.values())


async def test_the_leader_reports_a_short_log_without_the_hello_fields(new_cluster, monkeypatch):
    monkeypatch.setattr(RollbackGuard, "hello_fields", lambda guard, peer_id: {})
    cluster = new_cluster(3)
    await start_and_copy(cluster)
    await write(cluster, b"k=new")
    leader = await cluster.leader()
    engine = leader.engine
    await cluster.until(lambda: engine.peer_status()[0].match_index == engine.last_index)
    await cluster.stop("n2")
    await start_from_copy(cluster, "n2")
    await cluster.until(lambda: "--node n2 --rejoin" in fault(leader, "n2"))
    await cluster.stop("n2")
    await rejoin(cluster, "n2")
    assert fault(leader, "n2") == ""


async def test_a_follower_that_stores_nothing_is_reported_until_it_does(new_cluster, monkeypatch):
    monkeypatch.setattr(_replication, "STUCK_S", 0.2)
    cluster = new_cluster(3)
    await cluster.start()
    follower, _ = await cluster.followers()
    leader, node_id = await cluster.leader(), follower.engine.node_id
    with monkeypatch.context() as patch:
        patch.setattr(follower.engine._parts.journal, "flush", lambda: None)
        await leader.engine.propose(b"k=v")
        await cluster.until(lambda: "stored nothing new" in fault(leader, node_id))
    await cluster.until(lambda: not fault(leader, node_id))


@pytest.mark.parametrize(
    ("log", "loss"),
    [
        (LogState(5, True, 20, 5), ""),
        (LogState(6, False, 10, 4), ""),  # A later leader removed uncommitted entries.
        (LogState(4, True, 20, 4), "it is in term 4, but had reached term 5"),
        (LogState(5, True, 19, 5), "its log ends at entry 19, but it had stored entry 20"),
        (LogState(6, True, 9, 5), "its log ends at entry 9, but it had stored entry 10"),
        (LogState(5, False, 20, 5), "it has no record of its vote in term 5"),
    ],
)
def test_what_counts_as_a_loss(log, loss):
    assert describe_loss(Progress("f", term=5, voted=True, acked=20, committed=10), log) == loss


def test_a_damaged_progress_file_is_ignored(tmp_path):
    records = {"n1": Progress("f", term=5, committed=10)}
    file = ProgressFile(tmp_path)
    file.close(records)
    assert file.load() == records
    content = file.path.read_bytes().rstrip()
    for at, byte in enumerate(content):
        flips = [content[:at] + bytes([byte ^ bit]) + content[at + 1 :] for bit in (1, 128)]
        for damaged in (content[:at], *flips):
            file.path.write_bytes(damaged)
            assert file.load() == {}
