"""Applied entries leave memory, and are read back from the journal for followers that lag."""

import errno
import random
import tracemalloc
from unittest import mock

import pytest

from tests.raft.storage.test_journal import entries, opened
from tests.raft.test_snapshot import write
from tocsin_node.raft.errors import EntryUnreadable
from tocsin_node.raft.storage import eviction
from tocsin_node.raft.storage.disk import Disk
from tocsin_node.raft.storage.records import Base


@pytest.fixture
def evict_all(monkeypatch):
    monkeypatch.setattr(eviction, "RESIDENT_BYTES", 0)


@pytest.mark.parametrize("reopen", [False, True])
def test_applied_entries_do_not_stay_in_memory(tmp_path, reopen):
    tracemalloc.start()
    try:
        journal = opened(tmp_path / "j", 2**20)
        for index in range(2, 102):
            journal.add(bytes([index]) * 100_000, index, 1)
            journal.sync()
        if reopen:
            journal.close()
            journal = opened(tmp_path / "j", 2**20)
        journal.evict(101)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 1_500_000
    assert entries(journal) == [(bytes([index]) * 100_000, index, 1) for index in range(2, 102)]
    journal.close()


@pytest.mark.parametrize("seed", range(10))
def test_the_log_reads_the_same_through_truncations_compactions_and_restarts(
    tmp_path, evict_all, seed
):
    rng, journal = random.Random(seed), opened(tmp_path / "j")
    log, applied, term, base = {}, 1, 1, None
    for _ in range(200):
        step, removed = rng.randrange(14), []
        if step < 5:
            index = journal.last_index + 1
            log[index] = rng.randbytes(rng.choice([10, 1_500, 5_000])), index, term
            journal.add(*log[index])
        elif step < 7:
            journal.sync()
        elif step < 9:
            applied = rng.randint(applied, journal.last_index)  # also ahead of the disk
            journal.evict(applied)
        elif step < 11:
            term += 1
            journal.deleteEntriesFrom(applied + 1 - journal.first_index)
        elif step == 11:
            journal.sync()
            journal.close()
            journal = opened(tmp_path / "j", snapshot=base)
        elif step == 12 and rng.random() < 0.3:
            journal.sync()
            base = Base(applied, journal.term_at(applied))
            removed = journal.compact(applied)
        elif rng.random() < 0.2:
            applied, term = applied + 1, term + 1
            base = Base(applied, term)
            removed = journal.replace(base)
        for path in removed:
            path.unlink()
        indexes = range(journal.first_index + 1, journal.last_index + 1)
        assert entries(journal) == [log[index] for index in indexes]
    journal.close()


def flip(path):
    with path.open("r+b") as file:
        file.seek(len(file.read().rstrip(b"\0")) - 100)
        file.write(b"!")


DAMAGES = {"flipped": flip, "emptied": lambda p: p.write_bytes(b""), "gone": lambda p: p.unlink()}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_is_reported_and_spares_unapplied_entries(tmp_path, evict_all, damage):
    journal = opened(tmp_path / "j")
    for index in range(2, 6):
        journal.add(b"x" * 3_000, index, 1)
        journal.sync()
    journal.evict(4)
    for path in (tmp_path / "j").glob("*.seg"):
        DAMAGES[damage](path)
    with pytest.raises(EntryUnreadable, match=r"entry 3 from journal file .*2\.seg"):
        journal[2:]
    assert journal.readable_after == 3
    assert journal[3:] == [(b"x" * 3_000, 4, 1), (b"x" * 3_000, 5, 1)]
    journal.close()


async def with_lagging_follower(new_cluster):
    """A cluster of which only the leader runs, and the id of a node that missed ten writes."""
    cluster = new_cluster(3, segment_bytes=64 * 1024)
    await cluster.start()
    leader = await cluster.leader()
    late, other = (member.engine.node_id for member in await cluster.followers())
    await cluster.stop(late)
    for number in range(10):
        await write(leader, range(number, number + 1), size=40_000)
    await cluster.stop(other)
    return cluster, leader, late


@pytest.mark.parametrize("damage", [None, *DAMAGES])
async def test_a_follower_catches_up_from_the_only_other_node(
    new_cluster, evict_all, caplog, damage
):
    cluster, leader, late = await with_lagging_follower(new_cluster)
    if damage:
        DAMAGES[damage](sorted(leader.engine._parts.journal._folder.glob("*.seg"))[4])
    await cluster.start(late)
    member = cluster.members[late]
    await cluster.until(lambda: member.values == leader.values)
    assert len(member.values) == 10
    assert (member.engine._parts.snapshots.newest is not None) == bool(damage)
    assert caplog.text.count("sending a snapshot instead") == bool(damage)
    await write(await cluster.leader(), range(10, 11))
    assert not leader.fatal
    assert not member.fatal


@pytest.mark.parametrize("failing", ["open", "write"])
async def test_the_journal_is_read_again_if_no_snapshot_can_be_sent(
    new_cluster, evict_all, monkeypatch, failing
):
    cluster, leader, late = await with_lagging_follower(new_cluster)
    journal, error = leader.engine._parts.journal, OSError(errno.EMFILE, "Too many open files")
    disk, fallback = Disk(), mock.Mock(side_effect=error)
    disk.open = mock.Mock(side_effect=error)
    monkeypatch.setattr(journal, "_disk", disk)
    monkeypatch.setattr(leader.engine._parts.snapshots._store, failing, fallback)
    await cluster.start(late)
    await cluster.until(lambda: fallback.called)
    del disk.open
    assert not leader.fatal
    await cluster.until(lambda: len(cluster.members[late].values) == 10)
