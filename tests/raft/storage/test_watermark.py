"""Losing synced records refuses the start; a crash or an outdated watermark never does."""

import contextlib
import random
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.raft.storage.test_journal import entries, filled, long_journal, opened, reopened, used
from tests.raft_sim.disk import SimDisk
from tests.raft_sim.loop import Crashed
from tocsin_node.raft.errors import JournalDamaged
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import SnapshotStore
from tocsin_node.raft.storage.watermark import WATERMARK_NAME, Watermark

FOLDER = Path("journal")  # on a simulated disk


def last_segment(folder):
    return max(folder.glob("*.seg"))


def assert_refused(file, content):
    file.write_bytes(content)
    with pytest.raises(JournalDamaged) as caught:
        opened(file.parent)
    assert caught.value.path == file
    assert file.read_bytes() == content


def simulated_disk(seed):
    disk = SimDisk(random.Random(seed))
    disk.process = SimpleNamespace(dead=False)
    disk.kill = lambda: setattr(disk.process, "dead", True)
    return disk


@pytest.mark.parametrize("last_index", [3, 20])
def test_entries_and_votes_cut_or_zeroed_from_any_byte_are_refused(tmp_path, last_index):
    journal = long_journal(tmp_path, last_index)
    journal.setCurrentTerm(4, "n3")
    journal.close()
    file = last_segment(tmp_path)
    whole = file.read_bytes()
    for size in range(used(whole)):
        assert_refused(file, whole[:size])
        assert_refused(file, whole[:size].ljust(len(whole), b"\0"))


def test_missing_last_segments_are_refused(tmp_path):
    long_journal(tmp_path, 20).close()
    files = sorted(tmp_path.glob("*.seg"), reverse=True)
    for file in files:
        file.unlink()
        with pytest.raises(JournalDamaged, match=f"{files[0].name}.* missing"):
            opened(tmp_path)


def test_a_flip_in_a_last_record_that_contains_zero_sectors_is_refused(tmp_path):
    journal = opened(tmp_path)
    journal.add(b"payload" + bytes(1500), 2, 1)
    journal.sync()
    journal.close()
    file = last_segment(tmp_path)
    assert_refused(file, file.read_bytes().replace(b"payload", b"Payload"))


def test_a_damaged_or_missing_watermark_is_rebuilt(tmp_path):
    expected = filled(tmp_path, 3)[-1]
    file = tmp_path / WATERMARK_NAME
    good = file.read_bytes()
    flips = [good[:at] + bytes([good[at] ^ 64]) + good[at + 1 :] for at in range(len(good))]
    for content in (None, b"", good[:-1], bytes(len(good)), *flips):
        file.unlink()
        if content is not None:
            file.write_bytes(content)
        assert entries(reopened(tmp_path)) == expected
        assert file.read_bytes() == good


@pytest.mark.parametrize("size", [0, 120])
def test_a_damaged_watermark_with_a_shortened_segment_is_refused(tmp_path, size):
    filled(tmp_path, 3)
    (tmp_path / WATERMARK_NAME).write_bytes(b"")
    assert_refused(last_segment(tmp_path), last_segment(tmp_path).read_bytes()[:size])


def test_beyond_an_outdated_watermark_only_what_a_crash_can_leave_is_accepted(tmp_path):
    expected = filled(tmp_path, 1)[-1]
    outdated = (tmp_path / WATERMARK_NAME).read_bytes()
    filled(tmp_path, 1)
    (tmp_path / WATERMARK_NAME).write_bytes(outdated)
    file, end = last_segment(tmp_path), Watermark.decode(outdated).synced_bytes
    whole = file.read_bytes()
    assert_refused(file, whole[: end + 5])
    file.write_bytes(whole[:end].ljust(len(whole), b"\0"))
    assert entries(reopened(tmp_path)) == expected


@pytest.mark.parametrize("work", ["append", "rotate", "compact", "install", "crash in rotation"])
def test_a_release_that_ignores_the_watermark_may_run_in_between(tmp_path, work):
    journal = long_journal(tmp_path, 2)
    outdated = (tmp_path / WATERMARK_NAME).read_bytes()
    for index in range(3, 40 if work in ("rotate", "compact") else 4):
        journal.add(b"x" * 50, index, 3)
        journal.sync()
    snapshot = {"compact": Base(30, 3), "install": Base(90, 4)}.get(work)
    if snapshot:
        for path in journal.compact(30) if work == "compact" else journal.replace(snapshot):
            path.unlink()
    journal.close()
    if work == "crash in rotation":
        last_segment(tmp_path).write_bytes(last_segment(tmp_path).read_bytes().rstrip(b"\0"))
    (tmp_path / WATERMARK_NAME).write_bytes(outdated)
    assert reopened(tmp_path, snapshot=snapshot)[-1] == journal[-1]
    assert_refused(last_segment(tmp_path), b"")


@pytest.mark.parametrize("older", [None, Base(5, 3)])
def test_a_missing_installed_snapshot_is_refused_while_old_segments_remain(tmp_path, older):
    journal = long_journal(tmp_path, 10)
    journal.replace(Base(90, 4))
    journal.close()
    with pytest.raises(JournalDamaged, match="a snapshot file is missing"):
        opened(tmp_path, snapshot=older)


def test_a_missing_restored_snapshot_is_refused(tmp_path):
    reopened(tmp_path, snapshot=Base(90, 4))
    with pytest.raises(JournalDamaged, match="a snapshot file is missing"):
        opened(tmp_path)


def test_snapshot_cleanup_keeps_one_that_was_received_meanwhile(tmp_path):
    store = SnapshotStore(tmp_path, cluster_id="c")
    _, kept, received = (store.write(Base(at, 1), [b"x"]) for at in (5, 10, 90))
    store.forget([kept])
    assert store.load() == [received, kept]


def test_a_new_segment_is_acknowledged_only_after_the_watermark_is_synced(tmp_path, hand_syncer):
    long_journal(tmp_path, 2).close()
    journal = opened(tmp_path, 500, syncer=hand_syncer)
    journal.add(b"x" * 400, 3, 3)
    journal.flush()
    assert (journal.complete(), journal.durable_index) == (False, 2)
    assert hand_syncer.files[-1] == journal.watermark.fd
    assert (journal.complete(), journal.durable_index) == (True, 3)
    assert hand_syncer.files[-1] == journal._fd
    journal.close()


async def test_a_running_node_syncs_its_watermark(new_cluster):
    cluster = new_cluster(1)
    await cluster.start()
    engine = (await cluster.leader()).engine
    await engine.propose(b"k=v")
    watermark = engine._parts.journal.watermark
    assert watermark.value.synced_bytes == engine._parts.journal._size
    await cluster.until(lambda: not watermark.dirty)


def workload(disk, acknowledged):
    """Opens the journal, then votes, appends, truncates, rotates, compacts and installs."""
    store = SnapshotStore(Path("snapshots"), cluster_id="c", disk=disk)
    newest = next((snapshot.base for snapshot in store.load()), None)
    journal = opened(FOLDER, 2000, disk=disk, snapshot=newest)
    assert journal.last_index >= acknowledged.index
    assert journal.getCurrentTerm() >= acknowledged.term
    for step in ("compact", "install"):
        term = journal.getCurrentTerm() + 1
        journal.setCurrentTerm(term, "n1")
        acknowledged.term = term
        for _ in range(3):
            for _ in range(2):
                journal.add(b"x" * 400, journal.last_index + 1, term)
            journal.sync()
            acknowledged.index = journal.last_index - 1
            journal.deleteEntriesFrom(len(journal) - 1)
        base = Base(journal.last_index + (10 if step == "install" else 0), term)
        snapshot = store.write(base, [b"state"])
        for path in journal.replace(base) if step == "install" else journal.compact(base.at):
            disk.remove(path)
        store.forget([snapshot])


@pytest.mark.parametrize("seed", range(8))
def test_a_crash_at_any_disk_operation_and_again_during_recovery_restarts(seed):
    counter = simulated_disk(seed)
    workload(counter, SimpleNamespace(index=0, term=0))
    for operation in range(1, counter.operations + 1):
        rng = random.Random(f"{seed} {operation}")
        disk, acknowledged = simulated_disk(rng.random()), SimpleNamespace(index=0, term=0)
        for crash_at in (operation, rng.randint(1, 20)):
            disk.arm(crash_at)
            with contextlib.suppress(Crashed):
                workload(disk, acknowledged)
            assert disk.process.dead
            disk.restart()
            disk.process.dead = False
            if rng.random() < 0.7:
                disk.lose_power()
        workload(disk, acknowledged)
