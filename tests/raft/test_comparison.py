"""Members compare their states after the same entry, whatever snapshots they were sent."""

import asyncio
import logging

import pytest

from tocsin_node.raft.errors import StateDiverged


async def write(cluster, count):
    for number in range(count):
        await (await cluster.leader()).engine.propose(b"k%d=v" % number)


async def sent_a_snapshot_between_checkpoints(cluster):
    """Returns a follower that counts its checkpoints from another entry than its peers."""
    await cluster.start()
    leader = await cluster.leader()
    node_id = (await cluster.followers())[0].engine.node_id
    await cluster.stop(node_id)
    await write(cluster, 130)
    snapshots = leader.engine._parts.snapshots
    await cluster.until(lambda: not snapshots._busy)
    index = leader.engine.applied_index
    snapshots._start(index, leader.engine.term)
    await cluster.until(lambda: snapshots.newest.at == index)
    await cluster.start(node_id)
    follower = cluster.members[node_id]
    await cluster.until(lambda: follower.values == leader.values)
    assert follower.engine._parts.snapshots.newest.at == index
    return follower


async def digests(cluster):
    """Each member's digest for one new comparison."""
    leader = (await cluster.leader()).engine
    before = leader.state_digest()
    await cluster.until(lambda: leader.state_digest(compare=True) != before)
    index = leader.state_digest().index

    def found():
        every = {id_: member.engine.state_digest() for id_, member in cluster.members.items()}
        return {id_: d.digest for id_, d in every.items() if d and d.index == index and d.digest}

    await cluster.until(lambda: len(found()) == len(cluster.members))
    return found()


@pytest.fixture
def cluster(new_cluster):
    return new_cluster(3, snapshot_every_entries=50, segment_bytes=2**13)


async def test_checkpoints_line_up_again_and_expose_a_different_state(cluster, caplog):
    caplog.set_level(logging.CRITICAL + 1)
    follower = await sent_a_snapshot_between_checkpoints(cluster)
    follower.values["extra"] = "row"
    for _ in range(12):
        await write(cluster, 25)
        await cluster.until(
            lambda: not any(m.engine._parts.snapshots._busy for m in cluster.members.values())
        )
    assert [type(error) for error in follower.fatal] == [StateDiverged]


async def test_a_requested_comparison_works_under_load_and_stops_nobody(cluster):
    follower = await sent_a_snapshot_between_checkpoints(cluster)
    writing = asyncio.create_task(write(cluster, 20))
    await write(cluster, 3)
    assert len(set((await digests(cluster)).values())) == 1
    await writing

    follower.values["extra"] = "row"
    await write(cluster, 1)
    found = await digests(cluster)
    own = found.pop(follower.engine.node_id)
    assert len(set(found.values())) == 1
    assert own not in found.values()
    assert follower.fatal == []


async def test_only_the_leader_starts_a_comparison(cluster):
    await cluster.start()
    assert (await cluster.followers())[0].engine.state_digest(compare=True) is None
