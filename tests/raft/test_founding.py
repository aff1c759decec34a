"""Founders on empty folders create one cluster, and never a second one."""

import shutil
from dataclasses import replace

import pytest

from tocsin_node.raft.errors import StartRefused
from tocsin_node.raft.storage import backup
from tocsin_node.raft.storage.datadir import forget_refusal


async def founded(cluster):
    """Starts all founders, and waits until each has accepted the others."""
    await cluster.start()
    await (await cluster.leader()).engine.propose(b"k=v")
    await cluster.until(lambda: all(m.values for m in cluster.members.values()))
    await cluster.until(
        lambda: not any(m.engine._parts.folder.is_new for m in cluster.members.values())
    )


async def wipe(cluster, *node_ids):
    await cluster.stop(*node_ids)
    for node_id in node_ids:
        shutil.rmtree(cluster.folder / node_id)
    await cluster.start(*node_ids)
    return [cluster.members[node_id] for node_id in node_ids]


async def declined_to_stand(cluster, members):
    """Waits until each member has passed up an election, after any wait at its start."""
    asked = []
    for member in members:
        founding = member.engine._parts.core.founding

        def may_stand(original=founding.may_stand, founding=founding):
            founding._patient_until = 0
            asked.append(founding)
            return original()

        founding.may_stand = may_stand
    await cluster.until(
        lambda: all(asked.count(m.engine._parts.core.founding) > 20 for m in members)
    )


@pytest.mark.parametrize("wiped", [("n1", "n2"), ("n2", "n3")])
async def test_refused_founders_stop_and_never_vote(new_cluster, wiped):
    cluster = new_cluster(3)
    await cluster.start()
    await cluster.until(
        lambda: all(p.reachable for m in cluster.members.values() for p in m.engine.peer_status())
    )
    members = await wipe(cluster, *wiped)
    await cluster.until(lambda: all(m.fatal for m in members) or any(m.events for m in members))
    assert [member.engine.term for member in members] == [0, 0]
    assert all("--rejoin" in str(member.fatal[0]) for member in members)

    # The peer that knew better is down, and the refusal still holds.
    await cluster.stop()
    for node_id in wiped:
        with pytest.raises(StartRefused, match="refused by its peers"):
            await cluster.make(node_id).engine.start()


@pytest.mark.parametrize("survivor", ["n1", "n3"])
async def test_empty_founders_stop_when_they_meet_a_restored_one(new_cluster, tmp_path, survivor):
    cluster = new_cluster(3)
    cluster.folder.mkdir()
    file = tmp_path / "b"
    backup.SnapshotStore(tmp_path, cluster_id="tocsin").write(backup.Base(5, 3), [], path=file)
    backup.restore(
        file,
        cluster.folder / survivor,
        cluster_id="tocsin",
        node_id=survivor,
        at=9,
        incarnation="i",
    )
    await cluster.start()
    empty = [member for id_, member in cluster.members.items() if id_ != survivor]
    await cluster.until(lambda: all(m.fatal for m in empty) or any(m.events for m in empty))
    assert [member.engine.term for member in empty] == [0, 0]
    assert cluster.members[survivor].fatal == []


async def test_a_misconfigured_empty_founder_does_not_stop_the_others(new_cluster):
    cluster = new_cluster(3)
    odd = cluster.members["n3"] = cluster.make("n3", first_index=500)
    await odd.engine.start()
    await cluster.start("n1", "n2")
    await (await cluster.leader()).engine.propose(b"k=v")
    await cluster.until(lambda: odd.fatal)
    assert "raft.first_index" in str(odd.fatal[0])
    assert cluster.members["n1"].fatal == cluster.members["n2"].fatal == []


async def test_a_second_cluster_stops_when_a_real_member_returns_and_keeps_its_data(new_cluster):
    cluster = new_cluster(3)
    await founded(cluster)
    await cluster.stop("n3")
    members = await wipe(cluster, "n1", "n2")
    await (await cluster.leader()).engine.propose(b"second=cluster")
    await cluster.start("n3")
    await cluster.until(lambda: all(member.fatal for member in members))
    assert cluster.members["n3"].fatal == []

    await cluster.stop()
    with pytest.raises(StartRefused, match="move the data folder away"):
        await cluster.make("n1", rejoin=True).engine.start()
    for node_id in ("n1", "n2"):
        forget_refusal(cluster.folder / node_id)
    await cluster.start("n1", "n2")
    assert (await cluster.leader()).values == {"second": "cluster"}


@pytest.mark.parametrize("third", ["down", "rejoining"])
async def test_wiped_founders_wait_while_the_real_members_are_unreachable(new_cluster, third):
    cluster = new_cluster(3, found_with_all=True)
    await founded(cluster)
    await cluster.stop("n3")
    members = await wipe(cluster, "n1", "n2")
    if third == "rejoining":
        shutil.rmtree(cluster.folder / "n3")
        cluster.members["n3"] = cluster.make("n3", rejoin=True)
        await cluster.members["n3"].engine.start()
        await cluster.until(lambda: all(p.reachable for p in members[0].engine.peer_status()))
    await declined_to_stand(cluster, members)
    assert [(member.engine.term, member.fatal) for member in members] == [(0, []), (0, [])]
    assert not any(member.engine._parts.core.founding.may_stand() for member in members)


async def test_founding_waits_for_every_founder_across_restarts_but_only_once(new_cluster):
    cluster = new_cluster(3, found_with_all=True)
    for _ in range(2):
        await cluster.start("n1", "n2")
        await declined_to_stand(cluster, list(cluster.members.values()))
        assert [member.engine.term for member in cluster.members.values()] == [0, 0]
        await cluster.stop()
    await founded(cluster)
    await cluster.stop()
    await cluster.start("n2", "n3")
    assert (await cluster.leader()).values == {"k": "v"}


async def test_one_founder_that_does_not_wait_is_enough_for_a_majority(new_cluster):
    cluster = new_cluster(3, found_with_all=True)
    await cluster.start("n1")
    options = replace(cluster.options, found_with_all=False)
    cluster.members["n2"] = cluster.make("n2", options=options)
    await cluster.members["n2"].engine.start()
    await (await cluster.leader()).engine.propose(b"k=v")
    await cluster.stop("n2")
    await cluster.start("n3")
    assert (await cluster.leader()).values == {"k": "v"}
