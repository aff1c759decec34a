"""Backups from the folder of a killed node, and the check of backup files."""

import itertools
import os
import shutil
import time

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.folders import fingerprint
from tests.support.released import SMALL_LOG
from tocsin import Client, Job
from tocsin_node import config
from tocsin_node.core.snapshot import capture
from tocsin_node.core.store.state import State
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import SnapshotStore
from tocsin_node.recovery import backups, restore
from tocsin_node.verify.scratch import Scratch


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """A node with two snapshots and later entries, and its last online backup."""
    scratch = Scratch(tmp_path_factory.mktemp("killed"), ["n1"], SMALL_LOG)
    try:
        scratch.start_node("n1")
        with Client(str(scratch.config), timeout=PATIENCE_S) as client:
            numbers, deadline = itertools.count(), time.monotonic() + PATIENCE_S
            while len(list(scratch.folder.glob("data/n1/snapshots/*.snap"))) < 2:
                payload = Job.json(number=next(numbers), padding="x" * 200_000)
                client.apply_job(Job(name="large", handler="h", payload=payload))
                assert time.monotonic() < deadline
            client.create_job(Job(name="last-job", handler="h"))
            client.trigger("last-job")
            client.backup(scratch.folder / "online")
            scratch.kill("n1")
    finally:
        scratch.stop()
    return scratch.folder


@pytest.fixture
def folder(killed, tmp_path):
    return shutil.copytree(killed / "data/n1", tmp_path / "n1")


def flip(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("damaged", [False, True], ids=["whole", "newest snapshot damaged"])
def test_an_extracted_backup_equals_an_online_one(killed, folder, tmp_path, damaged):
    (folder / "snapshots/writing.tmp").touch()
    if damaged:
        flip(max(folder.glob("snapshots/*.snap")), 1000)
    before = fingerprint(folder)
    assert len(backups.extract(folder, tmp_path / "out")) == damaged
    assert fingerprint(folder) == before
    found = backups.check(tmp_path / "out")
    # The last entry records the online backup.
    backups.extract(folder, tmp_path / "earlier", found.index)
    assert backups.check(tmp_path / "earlier") == backups.check(killed / "online")
    assert (found.job_count, found.run_count) == (2, 1)
    assert (tmp_path / "out").stat().st_mode & 0o777 == 0o600


def test_a_damaged_journal_is_named_and_leaves_the_snapshots(killed, folder, tmp_path):
    segment = next(each for each in folder.glob("journal/*") if b"last-job" in each.read_bytes())
    flip(segment, segment.read_bytes().index(b"last-job"))
    with pytest.raises(backups.BackupError, match=str(segment)):
        backups.extract(folder, tmp_path / "out")
    assert list(tmp_path.iterdir()) == [folder]
    assert backups.check(min(folder.glob("snapshots/*.snap"))).job_count == 1


def test_an_extract_can_end_before_an_entry_and_lists_the_rest(folder, tmp_path):
    out, left_out = tmp_path / "out", []
    before = backups.check(min(folder.glob("snapshots/*.snap"))).index + 2
    assert backups.extract(folder, out, before, left_out.extend) == []
    assert (backups.check(out).index, backups.check(out).job_count) == (before - 1, 1)
    requests = [(each.kind, *each.names) for each in left_out if each.is_request and each.names]
    assert requests[-2:] == [("CreateJob", "default/last-job"), ("TriggerJob", "default/last-job")]
    assert left_out[0].index == before
    with pytest.raises(backups.BackupError, match="has no entry"):
        backups.extract(folder, out, left_out[-1].index + 1)


def test_wrong_paths_are_refused(folder, tmp_path):
    with pytest.raises(backups.ERRORS, match="outside"):
        backups.extract(folder, folder / "identity.json")
    with pytest.raises(backups.ERRORS, match="one node's directory"):
        backups.extract(folder / "journal", tmp_path / "out")
    shutil.rmtree(folder / "journal")
    with pytest.raises(backups.ERRORS, match="no segments"):
        backups.extract(folder, tmp_path / "out")


def test_a_read_only_backup_can_be_restored(killed, tmp_path, monkeypatch):
    real = os.open

    def read_only(path, flags, *arguments, **options):  # File modes do not bind root.
        assert path != killed / "online" or not flags & (os.O_RDWR | os.O_WRONLY)
        return real(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", read_only)
    settings = config.load(killed / "cluster.yaml", {"TOCSIN_DATA_DIR": str(tmp_path)})
    made = restore.make(settings, "n1", restore.plan(settings, killed / "online"))
    backups.extract(made, tmp_path / "out")
    assert backups.check(tmp_path / "out").job_count == 2


def write(folder, state):
    return SnapshotStore(folder, cluster_id="c").write(Base(5, 1), capture(state).chunks()).path


def test_every_changed_or_missing_byte_fails_the_check(tmp_path):
    file = write(tmp_path, State())
    assert backups.check(file).index == 5
    whole = file.read_bytes()
    for offset, byte in enumerate(whole):
        head, tail = whole[:offset], whole[offset + 1 :]
        for bad in (head, head + bytes([byte ^ 1]) + tail, head + bytes(len(tail) + 2)):
            file.write_bytes(bad)
            with pytest.raises(backups.ERRORS):
                backups.check(file)


def test_a_backup_of_a_newer_release_fails_the_check(tmp_path):
    state = State()
    state.schema = 99
    with pytest.raises(backups.BackupError, match="schema 99"):
        backups.check(write(tmp_path, state))
