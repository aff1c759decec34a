"""Divides a node's disk between Raft, the archive and the run logs.

The journals and snapshots of all shards come first. History gets what is left above a cushion,
which takes the writes between two measurements. The archive and the logs can each use half of that,
and whatever the other leaves unused. So a limit is below a store's size only on a low disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from tocsin_node.config import Config
from tocsin_node.raft.storage.datadir import JOURNAL_NAME, SNAPSHOTS_NAME
from tocsin_node.runtime.threads import in_own_thread

if TYPE_CHECKING:
    from tocsin_node.replica import Replica

MEASURE_EVERY_S = 2.0
CUSHION_BYTES = 1024**3  # at most a quarter of the volume
# A low disk leaves a store the smaller of these shares: of its configured size, and of the volume.
FLOOR_OF_SIZE, FLOOR_OF_VOLUME = 0.1, 0.05
_LOGS_SIZE = "logs.size"  # The web process writes it, since only its index has the total.


class Room(NamedTuple):
    limit_bytes: int  # the store's limit in effect
    raft_bytes: int  # the free space that the store must never use
    is_at_floor: bool = False  # the disk is low, and the store will not shrink any further


class DiskWatch:
    """Follows the archive's room, and raises the node's `disk` alarm."""

    def __init__(self, replica: Replica, node_id: str) -> None:
        config = replica.config
        self.archive = Room(config.archive.size_bytes, config.raft.disk_min_free_bytes)
        self._replica, self._node_id = replica, node_id
        self._is_at_floor = False
        if not config.shard_id:
            replica.alarms.add("disk", self._alarms)

    async def run(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # Raft and the archive report a failing disk.
                await in_own_thread(self._measure)
            await asyncio.sleep(MEASURE_EVERY_S)

    def _measure(self) -> None:
        config, node_id = self._replica.config, self._node_id
        self.archive = archive_room(config, node_id)
        self._is_at_floor = (config.archive.enabled and self.archive.is_at_floor) or (
            bool(config.node(node_id).web_address) and logs_room(config, node_id).is_at_floor
        )

    def _alarms(self) -> Iterator[str]:
        if self._is_at_floor:
            yield (
                f"the disk of node {self._node_id} is nearly full, so the node keeps only a "
                "minimum of history; free space or enlarge the disk"
            )


def archive_room(config: Config, node_id: str) -> Room:
    """Blocks. Raises OSError."""
    return _room(config, node_id, config.archive_dir(node_id), config.archive.size_bytes)


def logs_room(config: Config, node_id: str) -> Room:
    """Blocks. Raises OSError."""
    return _room(config, node_id, config.data_dir / node_id / "logs", config.run_logs.size_bytes)


def publish_logs_size(config: Config, node_id: str, size_bytes: int) -> None:
    """Overwrites the number in place, which also works on a full disk. Raises OSError."""
    path = config.data_dir / node_id / _LOGS_SIZE
    if size_bytes != _logs_bytes(path):
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(b"%20d" % size_bytes)


def _room(config: Config, node_id: str, folder: Path, size_bytes: int) -> Room:
    home, archive, raft = config.data_dir / node_id, config.archive_dir(node_id), config.raft
    disk, device = shutil.disk_usage(_existing(folder)), _existing(folder).stat().st_dev
    raft_bytes = raft.disk_min_free_bytes
    for shard in (home, *config.data_dir.glob(f"{node_id}.shard-*")):
        if _existing(shard).stat().st_dev == device:
            journal, snapshots = _sizes(shard / JOURNAL_NAME), _sizes(shard / SNAPSHOTS_NAME)
            raft_bytes += 2 * raft.disk_reserve_bytes
            raft_bytes += max(0, 2 * raft.snapshot_every_bytes - sum(journal.values()))
            # Two snapshots, a third while it is written, and as much again for growth.
            raft_bytes += max(0, 4 * max(snapshots.values(), default=0) - sum(snapshots.values()))
    stores = {archive: _archive_bytes(archive), home / "logs": _logs_bytes(home / _LOGS_SIZE)}
    held = sum(size for path, size in stores.items() if _existing(path).stat().st_dev == device)
    spare = disk.free - raft_bytes - min(CUSHION_BYTES, disk.total // 4)
    share = max((held + spare) // 2, stores[folder] + spare)
    floor = int(min(size_bytes * FLOOR_OF_SIZE, disk.total * FLOOR_OF_VOLUME))
    return Room(min(size_bytes, max(share, floor)), raft_bytes, spare < 0 and share < floor)


def _existing(path: Path) -> Path:
    return next(each for each in (path, *path.absolute().parents) if each.exists())


def _sizes(folder: Path) -> dict[str, int]:
    sizes = {}
    for path in folder.glob("*"):
        with contextlib.suppress(FileNotFoundError):
            sizes[path.name] = path.stat().st_size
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
    except (FileNotFoundError, ValueError):
        return 0
