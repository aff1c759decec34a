"""Stops user writes when a data folder is low on space, and keeps a reserve for running work.

User writes stop when less than `raft.disk_min_free` is free. The node then deletes a preallocated
file of `raft.disk_reserve` bytes, so that existing runs can finish even if the disk filled at once.
User writes resume when the minimum plus twice the reserve is free: allocating the file again takes
one reserve, and the second is a margin so that writes do not stop again at once.
"""

import logging
from pathlib import Path

from tocsin_node.raft.storage.disk import Disk

RESERVE_NAME = "RESERVE"
INODES_MIN = 32  # User writes also stop below this many free inodes, and resume at twice as many.

logger = logging.getLogger(__name__)


class DiskReserve:
    """A file that reserves disk space in a data folder, and is deleted when space runs low.

    Args:
        reserve_bytes: size of the file; 0 for no reserve.
        margin_bytes: user writes stop below this much free space (`raft.disk_min_free`).
    """

    def __init__(self, folder: Path, *, disk: Disk, reserve_bytes: int, margin_bytes: int) -> None:
        self._folder = folder
        self._file = folder / RESERVE_NAME
        self._disk = disk
        self._reserve_bytes = reserve_bytes
        self._margin_bytes = margin_bytes
        self._resume_bytes = margin_bytes + 2 * reserve_bytes
        self._free_bytes = 0
        self._lacks_inodes = False
        self.low = False
        self._held = False

    def describe(self) -> str:
        """Describes the free space and the thresholds, for errors and logs."""
        if self._lacks_inodes:
            return f"too few inodes are free (see df -i); user writes resume at {2 * INODES_MIN}"
        return (
            f"free space is {_size(self._free_bytes)}; user writes stop below"
            f" {_size(self._margin_bytes)} (raft.disk_min_free) and resume at"
            f" {_size(self._resume_bytes)} (raft.disk_min_free plus twice raft.disk_reserve)"
        )

    def check(self) -> None:
        """Checks free space, and allocates or deletes the reserve file. Raises OSError."""
        free = self._measure()
        if free < self._margin_bytes or self._lacks_inodes:
            if not self.low:
                logger.error("data folder %s is low on space; %s", self._folder, self.describe())
            self.low = True
            self._give_up()
        elif self.low and free >= self._resume_bytes:
            logger.warning("data folder %s: %s free; user writes resume", self._folder, _size(free))
            self.low = False
        if not self.low and not self._held and free >= self._margin_bytes + self._reserve_bytes:
            self._take()

    def release(self) -> None:
        """Deletes the reserve file, because the disk is full. Raises OSError."""
        if not self.low:
            logger.error("data folder %s: the disk is full; releasing the reserve", self._folder)
        self.low = True
        self._give_up()  # Delete the file even if an earlier process, not this one, created it.
        self._measure()

    def _measure(self) -> int:
        needed = 2 * INODES_MIN if self.low else INODES_MIN
        self._lacks_inodes = self._disk.lacks_inodes(self._folder, needed)
        self._free_bytes = self._disk.free_bytes(self._folder)
        return self._free_bytes

    def _take(self) -> None:
        self._held = True
        if not self._reserve_bytes:
            return
        fd = self._disk.create(self._file)
        try:
            self._disk.allocate(fd, self._reserve_bytes)
        except OSError:
            self._give_up()
            raise
        finally:
            self._disk.close(fd)

    def _give_up(self) -> None:
        self._held = False
        self._disk.remove(self._file)


def _size(size_bytes: int) -> str:
    return f"{size_bytes // 2**20} MiB" if size_bytes >= 2**20 else f"{size_bytes} bytes"
