"""Every reader of snapshot files survives one that is damaged, missing or unreadable."""

import errno
import shutil
from unittest import mock

import pytest

from tests.raft.test_snapshot import SMALL, snapshots, write, write_past_snapshot
from tests.support.raft import Member
from tocsin_node.core.snapshot import capture, restore_chunks
from tocsin_node.core.store.state import State
from tocsin_node.raft import _snapshots
from tocsin_node.raft._storage import Storage
from tocsin_node.raft.errors import SnapshotDamaged, SnapshotFailed
from tocsin_node.raft.options import RaftOptions
from tocsin_node.raft.storage.disk import DISK, Disk
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import SnapshotStore
from tocsin_node.recovery import backups


class FaultyDisk(Disk):
    """Fails to read the files in `bad`, and fails the test instead of being read for ever."""

    def __init__(self):
        self.bad = set()
        self.paths = {}
        self.empty_reads = 0
        self.corrupts = False

    def open(self, path):
        fd = super().open(path)
        self.paths[fd] = path
        return fd

    def rename(self, old, new):
        super().rename(old, new)
        self.bad.discard(new)
        if self.corrupts:
            flip(new)

    def read_at(self, fd, size_bytes, offset):
        if self.paths.get(fd) in self.bad:
            raise OSError(errno.EIO, "Input/output error")
        data = super().read_at(fd, size_bytes, offset)
        self.empty_reads += bool(size_bytes) and not data
        assert self.empty_reads < 1_000, "the reader does not stop at the end of the file"
        return data


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def cut(path):
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def zero_body(path):
    """Zeros read as empty chunks with valid checksums, so only the digest shows them."""
    data = path.read_bytes()
    start, end = 16 + int.from_bytes(data[8:12], "little"), len(data) - 44
    path.write_bytes(data[:start] + bytes(end - start) + data[end:])


DAMAGES = {
    "flipped": lambda path, disk: flip(path),
    "cut": lambda path, disk: cut(path),
    "empty": lambda path, disk: path.write_bytes(b""),
    "zeroed": lambda path, disk: zero_body(path),
    "missing": lambda path, disk: path.unlink(),
    "folder missing": lambda path, disk: shutil.rmtree(path.parent),
    "unreadable": lambda path, disk: disk.bad.add(path),
    "older copy": lambda path, disk: shutil.copy(min(path.parent.glob("*.snap")), path),
}


@pytest.fixture(autouse=True)
def _retry_soon(monkeypatch):
    monkeypatch.setattr(_snapshots, "RESEND_S", 0.1)


async def with_follower_that_needs_a_snapshot(new_cluster):
    cluster = new_cluster(3, **SMALL)
    await cluster.start("n1", "n2")
    leader = await cluster.leader()
    await write_past_snapshot(leader, 10, range(45))
    owner = leader.engine._parts.snapshots
    await cluster.until(lambda: not owner._busy and not owner._thread_tasks)
    disk = owner._store._disk = FaultyDisk()
    return cluster, leader, disk


@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_leader_replaces_and_names_its_damaged_snapshot(new_cluster, caplog, damage):
    cluster, leader, disk = await with_follower_that_needs_a_snapshot(new_cluster)
    owner = leader.engine._parts.snapshots
    damaged = owner.newest
    DAMAGES[damage](damaged.path, disk)
    await cluster.start("n3")
    await cluster.until(lambda: leader.fatal or cluster.members["n3"].values == leader.values)
    assert not leader.fatal
    await cluster.until(lambda: not owner._busy and not owner._thread_tasks)
    assert owner.newest.at >= damaged.at
    for found in owner._store.load():
        assert list(owner._store.read(found))
    errors = [r.getMessage() for r in caplog.records if r.levelname == "ERROR"]
    assert any(str(damaged.path) in error and "replacing" in error for error in errors)
    assert leader.engine.fitness().fit


async def test_a_leader_whose_replacements_are_damaged_too_hands_over(new_cluster):
    cluster, leader, disk = await with_follower_that_needs_a_snapshot(new_cluster)
    disk.corrupts = True
    for kept in leader.engine._parts.snapshots._kept:
        flip(kept.path)
    await cluster.start("n3")
    await cluster.until(lambda: cluster.members["n3"].values == leader.values)
    assert leader.engine.fitness().reasons == ("its snapshot files keep failing",)
    assert await cluster.leader() is not leader
    assert not leader.fatal


async def test_a_sound_snapshot_that_a_follower_rejects_is_kept(new_cluster, monkeypatch, caplog):
    cluster, leader, _ = await with_follower_that_needs_a_snapshot(new_cluster)
    kept, restore = snapshots(leader), Member.restore
    outcomes = [OSError(errno.EIO, "Input/output error")]

    def fails_once(member, chunks):
        if outcomes:
            raise outcomes.pop()
        return restore(member, chunks)

    monkeypatch.setattr(Member, "restore", fails_once)
    await cluster.start("n3")
    await cluster.until(lambda: cluster.members["n3"].values == leader.values)
    assert snapshots(leader) == kept
    assert "replacing" not in caplog.text


async def test_a_backup_that_does_not_read_back_fails(new_cluster, tmp_path):
    cluster = new_cluster(1)
    await cluster.start()
    leader = await cluster.leader()
    await write(leader, range(3))
    disk = leader.engine._parts.snapshots._store._disk = FaultyDisk()
    disk.corrupts = True
    with pytest.raises(SnapshotFailed, match="does not match its checksum"):
        await leader.engine.backup(tmp_path / "backup")


def two_snapshots(folder, disk):
    store = SnapshotStore(folder, cluster_id="c", disk=disk)
    store.load()
    return store, *(store.write(Base(at, 1), capture(State()).chunks()) for at in (5, 9))


def wrong_digest(path, disk):
    """Valid chunks under the valid footer of other contents."""
    other = SnapshotStore(path.parent.parent, cluster_id="c").write(Base(1, 1), [b"other"])
    path.write_bytes(path.read_bytes()[:-44] + other.path.read_bytes()[-44:])


AT_REST = {
    **{name: DAMAGES[name] for name in ("flipped", "cut", "zeroed", "unreadable")},
    "wrong digest": wrong_digest,
}


@pytest.mark.parametrize("damage", AT_REST)
async def test_a_start_falls_back_to_the_older_snapshot(tmp_path, caplog, damage):
    disk = FaultyDisk()
    store, older, newer = two_snapshots(tmp_path / "s", disk)
    AT_REST[damage](newer.path, disk)
    hooks = mock.Mock(restore=lambda chunks: restore_chunks(chunks).__repr__)
    storage = Storage(tmp_path, "c", "n1", RaftOptions(), hooks, 1, False, disk, mock.Mock())
    storage.snapshots = store
    try:
        assert await storage._restore() == [older]
    finally:
        storage.join_worker()
    assert str(newer.path) in caplog.text


@pytest.mark.parametrize("damage", AT_REST)
def test_extracting_a_backup_falls_back_to_the_older_snapshot(tmp_path, damage):
    disk, warnings = FaultyDisk(), []
    store, older, newer = two_snapshots(tmp_path / "s", disk)
    AT_REST[damage](newer.path, disk)
    assert backups._newest_snapshot(store, tmp_path / "s", warnings)[1] == older.base
    assert str(newer.path) in warnings[0]


def test_a_zeroed_backup_is_reported_as_damaged(tmp_path):
    _, _, newer = two_snapshots(tmp_path / "s", DISK)
    zero_body(newer.path)
    with pytest.raises(SnapshotDamaged):
        backups.check(newer.path)


def test_a_truncated_backup_is_reported_as_cut_short(tmp_path):
    _, _, newer = two_snapshots(tmp_path / "s", DISK)
    newer.path.write_bytes(newer.path.read_bytes()[:-50])
    with pytest.raises(SnapshotDamaged, match="may be cut short"):
        backups.check(newer.path)
