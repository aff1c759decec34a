"""The file format of a sharded cluster's backup: a table of contents, then a snapshot per shard.

The file is the magic, the length and CRC-32 of the table, the table, and the parts back to back.
Each part is an ordinary snapshot file with its own checksums, and is read in place.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from tocsin._platform.files import sync_folder
from tocsin_node.raft.errors import RaftError, SnapshotDamaged
from tocsin_node.raft.storage.disk import DISK, READ_ONLY, Disk
from tocsin_node.raft.storage.snapshot import Snapshot, SnapshotStore

MAGIC = b"TOCSHRD\n"
FORMAT_VERSION = 1
TABLE_BYTES_MAX = 64 * 1024
COPY_BYTES = 1024 * 1024

_FRAME = struct.Struct("<II")


class _Table(msgspec.Struct, frozen=True, array_like=True):
    format_version: int
    cluster_id: str
    sizes: list[tuple[int, int]]  # each part's shard and length, in the order of the file


@dataclass(frozen=True)
class Part:
    """One snapshot in a backup file. `shard` is None if the whole file is that snapshot."""

    shard: int | None
    store: SnapshotStore
    snapshot: Snapshot
    offset: int = 0

    def pieces(self) -> Iterator[bytes]:
        """Yields the part's bytes without verifying them."""
        with self.snapshot.path.open("rb") as file:
            file.seek(self.offset)
            for start in range(0, self.snapshot.size_bytes, COPY_BYTES):
                yield file.read(min(COPY_BYTES, self.snapshot.size_bytes - start))


class _Window(Disk):
    """Shows a range of a file as the whole file."""

    def __init__(self, offset: int, size_bytes: int) -> None:
        self._offset = offset
        self._size_bytes = size_bytes

    def open(self, path: Path) -> int:
        return READ_ONLY.open(path)

    def size(self, fd: int) -> int:
        return self._size_bytes

    def read_at(self, fd: int, size_bytes: int, offset: int) -> bytes:
        size_bytes = max(0, min(size_bytes, self._size_bytes - offset))
        return super().read_at(fd, size_bytes, self._offset + offset)


def header(cluster_id: str, sizes: Sequence[tuple[int, int]]) -> bytes:
    """The bytes before the parts, given each part's shard and length."""
    table = msgspec.msgpack.encode(_Table(FORMAT_VERSION, cluster_id, list(sizes)))
    return MAGIC + _FRAME.pack(len(table), zlib.crc32(table)) + table


def is_bundle(file: Path) -> bool:
    if not file.is_file():
        return False
    with file.open("rb") as source:
        return source.read(len(MAGIC)) == MAGIC


def parts(file: Path) -> list[Part]:
    """The snapshots in a backup of either format. Only headers and footers are checked.

    Raises:
        RaftError, OSError.
    """
    if file.exists() and not file.is_file():
        raise RaftError(f"{file} is not a regular file")
    if not is_bundle(file):
        store = SnapshotStore.of_file(file)
        return [Part(None, store, store.inspect(file))]
    with file.open("rb") as source:
        source.seek(len(MAGIC))
        length, crc = _FRAME.unpack(source.read(_FRAME.size).ljust(_FRAME.size, b"\xff"))
        data = source.read(min(length, TABLE_BYTES_MAX))
        offset = source.tell()
    table = _decode(file, data if zlib.crc32(data) == crc else b"")
    expected, actual = offset + sum(size for _, size in table.sizes), file.stat().st_size
    if actual != expected:
        why = f"it has {actual} bytes, but its table of contents lists {expected}"
        raise SnapshotDamaged(file, min(actual, expected), why)
    found = []
    for shard, size in table.sizes:
        store = SnapshotStore(file.parent, cluster_id=table.cluster_id, disk=_Window(offset, size))
        try:
            found.append(Part(shard, store, store.inspect(file), offset))
        except SnapshotDamaged as error:
            raise RaftError(f"in the part of shard {shard}: {error}") from error
        offset += size
    return found


def write(file: Path, by_shard: dict[int, Part]) -> None:
    """Writes parts of one cluster as a backup, atomically. `file` may be one of their sources."""
    ordered = sorted(by_shard.items())
    sizes = [(shard, part.snapshot.size_bytes) for shard, part in ordered]
    start = header(ordered[0][1].store.cluster_id, sizes)
    temporary = file.with_name(file.name + ".part")
    fd = DISK.create(temporary)
    try:
        DISK.write(fd, start, 0)
        offset = len(start)
        for _, part in ordered:
            for piece in part.pieces():
                DISK.write(fd, piece, offset)
                offset += len(piece)
        DISK.sync(fd)
        temporary.replace(file)
    finally:
        DISK.close(fd)
        temporary.unlink(missing_ok=True)
    sync_folder(file.parent)


def _decode(file: Path, data: bytes) -> _Table:
    try:
        table = msgspec.msgpack.decode(data, type=_Table)
    except msgspec.DecodeError:
        raise SnapshotDamaged(file, len(MAGIC), "its table of contents is invalid") from None
    if table.format_version != FORMAT_VERSION:
        why = f"format {table.format_version}; this program reads {FORMAT_VERSION}"
        raise SnapshotDamaged(file, len(MAGIC), why)
    if not table.sizes or len(dict(table.sizes)) < len(table.sizes):
        raise SnapshotDamaged(file, len(MAGIC), "its table of contents must list each shard once")
    return table
