"""A burst of writes is followed by a snapshot, so that a restart need not apply it again."""

import itertools

import pytest

from tocsin_node.raft import _bursts, _snapshots

MIB = 2**20


async def test_every_member_takes_the_same_snapshot_after_a_burst(new_cluster, monkeypatch):
    monkeypatch.setattr(_bursts, "WINDOW_S", 0.1)
    monkeypatch.setattr(_bursts, "BYTES_MIN", 1)
    cluster = new_cluster(3, snapshot_every_bytes=80_000)
    await cluster.start()
    leader = (await cluster.leader()).engine
    await leader.propose(b"k=" + b"v" * 10_000)
    snapshots = [member.engine._parts.snapshots for member in cluster.members.values()]
    await cluster.until(lambda: all(each.newest for each in snapshots))
    assert {each.newest.at for each in snapshots} == {leader.applied_index}


def test_a_steady_load_is_no_burst_and_does_not_hide_the_end_of_one():
    bursts, ended = _bursts.Bursts(), []
    for window, size in enumerate([0, 5, 4, 5, 100, 60, 5, 5]):
        bursts.add(size * MIB)
        if bursts.has_ended(window * _bursts.WINDOW_S):
            ended.append(window)
            bursts.reset()
    assert ended == [6]


@pytest.mark.parametrize(("every", "snapshot", "least"), [(16, 0, 8), (800, 0, 100), (64, 400, 50)])
def test_a_large_state_or_interval_needs_a_larger_burst(every, snapshot, least):
    sizes = {"every_bytes": every * MIB, "snapshot_bytes": snapshot * MIB}
    assert _bursts.is_worth_a_snapshot(least * MIB, **sizes)
    assert not _bursts.is_worth_a_snapshot(least * MIB - 1, **sizes)


@pytest.mark.parametrize(("others_s", "sleeps"), [(0.0, False), (0.001, True)])
def test_awaited_encoding_pauses_only_while_other_threads_run(monkeypatch, others_s, sleeps):
    slept, used = [], itertools.count(0.0, others_s)
    monkeypatch.setattr(_snapshots, "WORK_S", 0.0)
    monkeypatch.setattr(_snapshots._OtherThreads, "_cpu_s", lambda self: next(used))
    monkeypatch.setattr(_snapshots.time, "sleep", slept.append)
    assert list(_snapshots._throttled(iter([b"a"]), lambda: False)) == [b"a"]
    assert any(slept) is sleeps
