"""Divides a node's disk between Raft, the archive and the run logs.

The journals and snapshots of all shards come first. History gets what is left above a cushion,
which takes the writes between two measurements. The archive and the logs can each use half of that,
and whatever the other leaves unused. So a limit is below a store's size only on a low disk.
Inodes are divided in the same way, but only the run logs need many.
"""

import asyncio
import contextlib
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tocsin_node.config import Config
from tocsin_node.raft.storage.datadir import JOURNAL_NAME, SNAPSHOTS_NAME
from tocsin_node.raft.storage.disk import DISK
from tocsin_node.runtime.threads import in_own_thread
lazy from tocsin_node.replica import Replica

MEASURE_EVERY_S = 2.0
CUSHION_BYTES, CUSHION_INODES = 1024**3, 16_384  # at most a quarter of the volume
RAFT_INODES = 256  # Run logs never use these.
LOG_INODES = 5  # of a short log
RETRY_AFTER = 30  # measurements; Btrfs can take half a minute to report freed space
# A low disk leaves a store the smaller of these shares: of its configured size, and of the volume.
FLOOR_OF_SIZE, FLOOR_OF_VOLUME = 0.1, 0.05
_LOGS_SIZE = "logs.size"  # The web process writes it, since only its index has the total.


class Room(NamedTuple):
    limit_bytes: int  # the store's limit in effect
    raft_bytes: int  # the free space that the store must never use
    is_at_floor: bool = False  # the disk is low, and the store will not shrink any further
    is_stuck: bool = False  # the disk is low, and deleting has freed nothing


class Shrinking:
    """Lowers one limit only while that helps. A snapshot of the volume keeps deleted blocks in use.

    The limit falls once for a shortage, and again when that has shrunk by a tenth or doubled.
    Another program may have taken what was freed, so a small step is also tried, ever more rarely.
    """

    def __init__(self) -> None:
        self._limit = self._shortage = self._floor = self._waited = 0
        self._retry_at = RETRY_AFTER

    @property
    def is_stuck(self) -> bool:
        return self._waited >= RETRY_AFTER

    def floor(self, size: int, volume: int) -> int:
        """Never falls, although ZFS reports a smaller volume as its snapshots grow."""
        self._floor = max(self._floor, int(min(size * FLOOR_OF_SIZE, volume * FLOOR_OF_VOLUME)))
        return self._floor

    def limit(self, share: int, shortage: int) -> int:
        """Takes one measurement. `share` is the limit that should end the shortage."""
        self._waited += 1
        if not 0.9 * self._shortage < shortage < 2 * self._shortage:
            self._limit, self._shortage = share, shortage
            self._waited, self._retry_at = 0, RETRY_AFTER
        elif self._waited == self._retry_at:
            self._limit, self._shortage = self._limit - shortage // 4, shortage
            self._retry_at *= 4
        return max(share, self._limit)


class DiskWatch:
    """Follows the archive's room, and raises the node's `disk` alarm."""

    def __init__(self, replica: Replica, node_id: str) -> None:
        config = replica.config
        self.archive = Room(config.archive.size_bytes, config.raft.disk_min_free_bytes)
        self._replica, self._node_id = replica, node_id
        self._of_archive, self._of_logs = Shrinking(), Shrinking()
        self._problems: list[str] = []
        if not config.shard_id:
            replica.alarms.add("disk", lambda: self._problems)

    async def run(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # Raft and the archive report a failing disk.
                await in_own_thread(self._measure)
            await asyncio.sleep(MEASURE_EVERY_S)

    def _measure(self) -> None:
        config, node_id = self._replica.config, self._node_id
        self.archive = archive_room(config, node_id, self._of_archive)
        rooms = [self.archive] if config.archive.enabled else []
        if config.node(node_id).web_address:
            rooms.append(logs_room(config, node_id, self._of_logs))
        problems = _problems(rooms, _existing(config.data_dir / node_id))
        self._problems = [f"the disk of node {node_id} {each}" for each in problems]


def _problems(rooms: list[Room], home: Path) -> Iterator[str]:
    if any(room.is_at_floor for room in rooms):
        yield (
            "is nearly full, so the node keeps only a minimum of history; "
            "free space or enlarge the disk"
        )
    elif any(room.is_stuck for room in rooms):
        yield (
            "is nearly full, and deleting history has freed nothing; "
            "delete snapshots of the volume, free space or enlarge the disk"
        )
    if (inodes := DISK.inodes(home)) and 2 * inodes.free < RAFT_INODES + _kept_free(inodes.total):
        yield "is nearly out of inodes; delete other programs' files or enlarge the disk"


def archive_room(config: Config, node_id: str, past: Shrinking | None = None) -> Room:
    """Blocks. Raises OSError."""
    return _room(config, node_id, config.archive_dir(node_id), past or Shrinking())


def logs_room(config: Config, node_id: str, past: Shrinking | None = None) -> Room:
    """Blocks. Raises OSError."""
    return _room(config, node_id, config.data_dir / node_id / "logs", past or Shrinking())


def logs_inodes(config: Config, node_id: str, held: int, past: Shrinking) -> int:
    """How many inodes the run logs may use, if they use `held` now. Blocks. Raises OSError."""
    if not (inodes := DISK.inodes(_existing(config.data_dir / node_id / "logs"))):
        return sys.maxsize
    spare = inodes.free - _kept_free(inodes.total)
    floor = past.floor(config.run_logs.count * LOG_INODES, inodes.total)
    return max(past.limit(held + spare, -spare), floor)


def publish_logs_size(config: Config, node_id: str, size_bytes: int) -> None:
    """Overwrites the number in place, which also works on a full disk. Raises OSError."""
    path = config.data_dir / node_id / _LOGS_SIZE
    if size_bytes != _logs_bytes(path):
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(b"%20d" % size_bytes)


def _room(config: Config, node_id: str, folder: Path, past: Shrinking) -> Room:
    home, archive, raft = config.data_dir / node_id, config.archive_dir(node_id), config.raft
    disk, device = shutil.disk_usage(_existing(folder)), _existing(folder).stat().st_dev
    settings = config.archive if folder == archive else config.run_logs
    size_bytes, raft_bytes, raft_held = settings.size_bytes, raft.disk_min_free_bytes, 0
    shards = (e for e in _entries(config.data_dir) if e.name.startswith(f"{node_id}.shard-"))
    for shard in (home, *map(Path, shards)):
        if _existing(shard).stat().st_dev == device:
            journal, snapshots = _sizes(shard / JOURNAL_NAME), _sizes(shard / SNAPSHOTS_NAME)
            raft_held += sum(journal.values()) + sum(snapshots.values())
            raft_bytes += 2 * raft.disk_reserve_bytes
            raft_bytes += max(0, 2 * raft.snapshot_every_bytes - sum(journal.values()))
            # Two snapshots, a third while it is written, and as much again for growth.
            raft_bytes += max(0, 4 * max(snapshots.values(), default=0) - sum(snapshots.values()))
    stores = {archive: _archive_bytes(archive), home / "logs": _logs_bytes(home / _LOGS_SIZE)}
    held = sum(size for path, size in stores.items() if _existing(path).stat().st_dev == device)
    cushion = min(CUSHION_BYTES, disk.total // 4)
    spare = disk.free - raft_bytes - cushion
    share = past.limit(max((held + spare) // 2, stores[folder] + spare), -spare)
    floor = past.floor(size_bytes, disk.total)
    is_at_floor = spare < 0 and share < floor
    # A small shortage can last, because the stores do not count every block of their files.
    is_stuck = past.is_stuck and -spare > cushion // 10
    if (volume := config.volume_bytes) and "size_bytes" not in settings.model_fields_set:
        both = volume - raft_held - raft_bytes - min(CUSHION_BYTES, volume // 4)
        fitting = max(both // 2, both - held + stores[folder], int(volume * FLOOR_OF_VOLUME))
        size_bytes = min(size_bytes, fitting)
    return Room(min(size_bytes, max(share, floor)), raft_bytes, is_at_floor, is_stuck)


def _kept_free(total_inodes: int) -> int:
    return RAFT_INODES + min(CUSHION_INODES, total_inodes // 4)


def _existing(path: Path) -> Path:
    return path if path.exists() else _existing(path.absolute().parent)


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return []


def _sizes(folder: Path) -> dict[str, int]:
    sizes = {}
    for entry in _entries(folder):
        with contextlib.suppress(FileNotFoundError):
            sizes[entry.name] = entry.stat().st_size
    return sizes


def _archive_bytes(folder: Path) -> int:
    """The current file and its write-ahead log. A file that was set aside cannot be trimmed."""
    sizes = _sizes(folder)
    files = (name for name in sizes if name.endswith(".db"))
    current = max(files, key=lambda name: (len(name), name), default="")
    return sizes.get(current, 0) + sizes.get(f"{current}-wal", 0)


def _logs_bytes(path: Path) -> int:
    try:
        return int(path.read_bytes())
    except FileNotFoundError, ValueError:
        return 0
