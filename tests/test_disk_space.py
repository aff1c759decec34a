"""How a node divides its disk. The files are sparse, and the volume's size is made up."""

import errno
import fcntl
import os
import shutil
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support import api
from tests.support.old_schemas import FolderStore
from tocsin import Unavailable
from tocsin_node import disk_space
from tocsin_node.archive.database import Database
from tocsin_node.config import ConfigError, parse
from tocsin_node.config._sections import RaftConfig
from tocsin_node.raft.storage.datadir import DataDir, reading
from tocsin_node.raft.storage.disk import DISK, Inodes
from tocsin_node.runlogs.startup import make_room

MIB, GIB = 1024**2, 1024**3
RAFT = (256 + 64 + 128) * MIB  # the defaults, with an empty journal


class Volume:
    def __init__(self, folder, size):
        self.config = replace(api.config(folder), raft=RaftConfig())
        self.size, self.used = size, {}
        (self.config.data_dir / "n1").mkdir(parents=True)

    def put(self, name, size):
        self.used[name] = size
        if name == "logs":
            disk_space.publish_logs_size(self.config, "n1", size)
            return
        path = self.config.data_dir / ("n1.archive/archive-10.db" if name == "archive" else name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.truncate(size)

    def usage(self, _=None):
        return SimpleNamespace(total=self.size, free=self.size - sum(self.used.values()))

    def rooms(self):
        return [room(self.config, "n1") for room in (disk_space.archive_room, disk_space.logs_room)]

    def limits(self):
        return [room.limit_bytes for room in self.rooms()]

    def fill(self):
        """Lets both stores take all that they may, in turns."""
        for at in (0, 1) * 3:
            self.put(("archive", "logs")[at], self.limits()[at])
        return self.used["archive"], self.used["logs"]


@pytest.fixture
def volume(tmp_path, monkeypatch):
    volume = Volume(tmp_path, 20 * GIB)
    monkeypatch.setattr(shutil, "disk_usage", volume.usage)
    return volume


def test_a_large_disk_has_the_configured_limits(volume):
    volume.size = 40 * GIB
    assert volume.fill() == (20 * GIB, 10 * GIB)


@pytest.mark.parametrize(("size", "cushion"), [(20 * GIB, GIB), (3 * GIB, 768 * MIB)])
def test_both_stores_together_stay_within_the_volume_and_get_half_each(volume, size, cushion):
    volume.size = size
    assert volume.fill() == ((size - RAFT - cushion) // 2,) * 2
    assert not any(room.is_at_floor for room in volume.rooms())


def test_a_store_can_use_what_the_other_leaves(volume):
    volume.put("logs", GIB)
    assert volume.limits()[0] == 18 * GIB - RAFT


def test_an_upgrade_deletes_nothing_unless_the_disk_is_low(volume):
    volume.put("archive", 16 * GIB)
    volume.used["logs"] = 2 * GIB  # The web process has not yet published this.
    assert volume.limits()[0] >= 16 * GIB
    volume.put("logs", 2 * GIB)
    assert volume.limits()[0] >= 16 * GIB
    volume.put("other", GIB)
    assert volume.limits()[0] == 16 * GIB - RAFT
    assert volume.limits()[1] >= 2 * GIB


def test_each_shard_keeps_room_for_its_journal_and_snapshots(volume):
    for shard in "n1", "n1.shard-1", "n1.shard-2":
        volume.put(f"{shard}/journal/1.seg", 16 * MIB)
        volume.put(f"{shard}/snapshots/1.snap", 100 * MIB)
    volume.put("n10.shard-1/snapshots/1.snap", 100 * MIB)
    needed = (256 + 3 * (64 + 112 + 300)) * MIB
    assert [room.raft_bytes for room in volume.rooms()] == [needed] * 2
    limits = volume.fill()
    assert volume.usage().free == needed + GIB
    volume.put("n1/journal/2.seg", 100 * MIB)
    volume.put("n1/snapshots/2.snap", 100 * MIB)
    assert tuple(volume.limits()) == limits


def test_a_file_that_was_set_aside_is_no_room(volume):
    volume.put("n1.archive/archive-9.db", 10 * GIB)
    assert sum(volume.fill()) == 9 * GIB - RAFT


@pytest.mark.parametrize(("size", "floors"), [(100 * GIB, (2 * GIB, GIB)), (20 * GIB, (GIB, GIB))])
def test_other_programs_leave_a_floor(volume, size, floors):
    volume.size = size
    volume.fill()
    for _ in range(30):
        volume.put("other", volume.used.get("other", 0) + max(0, volume.usage().free))
        volume.fill()
    assert volume.fill() == floors
    assert all(room.is_at_floor for room in volume.rooms())


def configured(volume, **env):
    text = 'version: 1\ncluster_id: c\nnodes: [{id: n1, raft: "127.0.0.1:1", api: "127.0.0.1:2"}]'
    env["TOCSIN_DATA_DIR"] = str(volume.config.data_dir)
    return parse(text, path=volume.config.path, env=env)


def test_a_claim_on_a_larger_disk_is_divided_like_a_volume_unless_a_size_is_set(volume):
    volume.put("n1/snapshots/1.snap", 100 * MIB)
    on_its_own = volume.fill()
    volume.size, volume.config = 500 * GIB, configured(volume, TOCSIN_VOLUME_SIZE="20480MiB")
    assert volume.fill() == on_its_own
    volume.config = configured(volume, TOCSIN_VOLUME_SIZE="20GiB", TOCSIN_ARCHIVE__SIZE="90GiB")
    assert volume.fill() == (90 * GIB, on_its_own[1])
    with pytest.raises(ConfigError, match="TOCSIN_VOLUME_SIZE"):
        configured(volume, TOCSIN_VOLUME_SIZE="large")


def short_of(volume, size):
    volume.put("archive", 15 * GIB)
    volume.used["other"] = volume.usage().free - RAFT - GIB + size
    return disk_space.Shrinking()


def trim(volume, past, *, frees=True):
    room, held = disk_space.archive_room(volume.config, "n1", past), volume.used["archive"]
    if room.limit_bytes < held:
        volume.put("archive", room.limit_bytes)
        volume.used["other"] += 0 if frees else held - room.limit_bytes
    return room


def test_deleting_stops_when_it_frees_nothing(volume):
    past = short_of(volume, 141 * MIB)
    rooms = [trim(volume, past, frees=False) for _ in range(100)]
    assert [room.is_stuck for room in rooms] == [False] * 30 + [True] * 70
    assert volume.used["archive"] == 15 * GIB - 1.25 * 141 * MIB
    volume.used["other"] = 0
    assert trim(volume, past) == disk_space.Room(19 * GIB - RAFT, RAFT)


@pytest.mark.parametrize("step", [MIB, 200 * MIB])
def test_history_keeps_giving_way_to_a_steady_writer(volume, step):
    past = short_of(volume, 0)
    for _ in range(60):
        volume.used["other"] += step
        assert not trim(volume, past).is_stuck
        assert volume.usage().free >= RAFT + GIB - step


def test_deleting_resumes_if_another_program_took_what_it_freed(volume):
    past = short_of(volume, RAFT + GIB)
    trim(volume, past, frees=False)
    for _ in range(31):
        trim(volume, past)
    assert volume.usage().free == RAFT + GIB


def test_the_floor_stays_when_the_volume_seems_to_shrink(volume):
    past = short_of(volume, 0)
    trim(volume, past)
    volume.put("archive", GIB)
    volume.size, volume.used["other"] = GIB + RAFT, 0
    assert trim(volume, past).limit_bytes == GIB


@pytest.mark.parametrize(("total", "free"), [(0, 0), (500, -1), (500, 2**64 - 1), (500, 0)])
def test_a_file_system_without_a_count_of_inodes_sets_no_limit(volume, monkeypatch, total, free):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=total, f_favail=free))
    assert not DISK.lacks_inodes(volume.config.data_dir, 1)
    assert disk_space.logs_inodes(volume.config, "n1", 0, disk_space.Shrinking()) > 2**40


@pytest.mark.parametrize(("free", "limit"), [(50_000, 43_360), (16_000, 9_360), (0, 5_000)])
def test_run_logs_get_the_spare_inodes_or_a_floor(volume, monkeypatch, free, limit):
    monkeypatch.setattr(DISK, "inodes", lambda _: Inodes(100_000, free))
    assert disk_space.logs_inodes(volume.config, "n1", 10_000, disk_space.Shrinking()) == limit


def ten_logs(folder):
    store = FolderStore(folder, 0)
    for n in range(10):
        store.append(f"{n:064}", "worker", 0, b"x", last=n != 9, job="a/job", failed=n < 2)
    return store


def test_run_logs_count_their_inodes_and_leave_those_of_raft(tmp_path, monkeypatch):
    store = ten_logs(tmp_path / "logs")
    assert store.inodes() == len(list(tmp_path.glob("logs/**/*"))) == 51
    store.fit(GIB, 0, 21)
    assert sorted(map(int, os.listdir(tmp_path / "logs"))) == [0, 1, 8, 9]
    assert store.idle_s_max() < 3600  # Other members do not send the evicted logs back.
    monkeypatch.setattr(DISK, "inodes", lambda _: Inodes(3_000, 255))
    with pytest.raises(Unavailable, match="inodes"):
        store.append("f" * 64, "worker", 0, b"x", last=True, job="a/job")


def test_a_start_deletes_few_logs_and_none_of_a_running_or_other_node(volume, monkeypatch):
    config, home = volume.config, volume.config.node_data_dir("n1")
    running = DataDir.claim(home, cluster_id=config.cluster_id, node_id="n1")
    ten_logs(home / "logs")
    monkeypatch.setattr(DISK, "inodes", lambda _: Inodes(3_000, 246))
    make_room(config, "n1")
    running.release()
    make_room(replace(config, cluster_id="other"), "n1")
    assert len(os.listdir(home / "logs")) == 10
    make_room(config, "n1")
    assert len(os.listdir(home / "logs")) == 8


@pytest.fixture
def nfs(monkeypatch, tmp_path):
    """Imitates the rule in flock(2): on NFS, an exclusive lock needs a file open for writing."""

    def flock(fd, operation, real=fcntl.flock):
        if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "Bad file descriptor")
        real(fd, operation)

    monkeypatch.setattr(fcntl, "flock", flock)
    return tmp_path


def test_the_archive_opens_on_nfs(nfs):
    with closing(Database(nfs)) as database, database.transaction():
        assert database.size_bytes() > 0


def test_a_stopped_nodes_folder_can_be_read_on_nfs(nfs):
    DataDir.claim(nfs, cluster_id="c", node_id="n1").release()
    with reading(nfs) as identity:
        assert identity["node_id"] == "n1"
