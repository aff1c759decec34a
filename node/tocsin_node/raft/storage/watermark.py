"""The journal's watermark: a small file that records how far the journal has been synced.

A journal that lost its last records looks like one that never had them. The watermark tells the two
apart. It is written only after the sync that it describes, so it never claims more than is durable,
even if it is out of date after a power failure or a run of a release that ignores the file. That is
why each journal sync updates the watermark file but need not sync that file too. See
docs/internals/storage.md.
"""

import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from tocsin_node.raft.storage.disk import Disk

WATERMARK_NAME = "watermark"

_MAGIC = b"TOCMARK1"
_BODY = struct.Struct("<8sQQQ")


class Watermark(NamedTuple):
    """The newest synced segment, the end of its synced records, and its file size."""

    segment: int
    synced_bytes: int
    allocated_bytes: int

    def encode(self) -> bytes:
        body = _BODY.pack(_MAGIC, *self)
        return body + zlib.crc32(body).to_bytes(4, "little")

    @classmethod
    def decode(cls, data: bytes) -> Watermark | None:
        """Returns None if the data is damaged."""
        if len(data) < _BODY.size:
            return None
        mark = cls(*_BODY.unpack_from(data)[1:])
        return mark if mark.encode() == data else None


class WatermarkFile:
    """The watermark of one journal folder. Methods raise OSError.

    Attributes:
        value: what the file holds; all zero if it is missing or damaged.
        damaged: whether `load` found a file that fails its checksum.
    """

    def __init__(self, folder: Path, disk: Disk) -> None:
        self.path = folder / WATERMARK_NAME
        self.value = self._synced = Watermark(0, 0, 0)
        self.damaged = False
        self.fd = -1
        self._disk = disk

    @property
    def dirty(self) -> bool:
        return self.value != self._synced

    def load(self) -> None:
        try:
            found = Watermark.decode(self._disk.read(self.path))
        except FileNotFoundError:
            return
        self.damaged = found is None
        self.value = found or self.value

    def write(self, mark: Watermark) -> None:
        """Writes `mark` to the watermark file.

        The first call replaces the file durably. Later calls overwrite it without a sync.
        """
        if self.fd >= 0:
            self._disk.write(self.fd, mark.encode(), 0)
        else:
            temporary = self.path.with_suffix(".tmp")
            self.fd = self._disk.create(temporary)
            self._disk.write(self.fd, mark.encode(), 0)
            self._disk.sync(self.fd)
            self._disk.rename(temporary, self.path)
            self._disk.sync_folder(self.path.parent)
            self._synced = mark
        self.value = mark

    def sync(self) -> None:
        """Makes the last write durable. Any thread may call it, even after `close`."""
        mark = self.value
        if mark == self._synced:
            return
        fd = self._disk.open(self.path)
        try:
            self._disk.datasync(fd)
        finally:
            self._disk.close(fd)
        self._synced = mark

    def close(self) -> None:
        if self.fd >= 0:
            self._disk.close(self.fd)
            self.fd = -1
