"""How a node divides its disk. The files are sparse, and the volume's size is made up."""

import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support import api
from tocsin_node import disk_space
from tocsin_node.config._sections import RaftConfig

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
