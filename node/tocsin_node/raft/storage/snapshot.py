"""Reads and writes snapshot files. The state is an opaque sequence of byte chunks.

A file has a magic string, a header, the chunks and a footer. The header and each chunk are preceded
by their length and CRC-32. The footer holds the number of chunks, their digest and its own CRC-32.
A file gets its final name only once it is durable, so an invalid file is damaged, never unfinished.
A node keeps two snapshots and every log entry since the older one, so it loses no data if the newer
one is damaged.
"""

import hashlib
import logging
import struct
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from tocsin_node.raft.configuration import Configuration
from tocsin_node.raft.errors import RaftError, SnapshotDamaged, SnapshotFailed, WrongDataDir
from tocsin_node.raft.storage.disk import DISK, READ_ONLY, Disk
from tocsin_node.raft.storage.records import Base

# Format 2 adds the member list to the header. A snapshot without one is written in format 1.
FORMAT_VERSION = 2
KEPT = 2
DIGEST_BYTES = 32

_MAGIC = b"TOCSNAP\n"
_FRAME = struct.Struct("<II")  # length, CRC-32
_FOOTER = struct.Struct("<Q32sI")  # chunks, digest, CRC-32 of both
_CHUNK_BYTES_MAX = 2**30
# A snapshot is written and synced in steps of these sizes, so that a journal sync never has to wait
# for the whole file.
_WRITE_BYTES = 1024 * 1024
_SYNC_BYTES = 8 * 1024 * 1024

logger = logging.getLogger(__name__)

T = TypeVar("T")


class Captured(Protocol):
    """A copy of the state at one log index, which can be read while the live state changes."""

    def copy_on(self) -> bool:
        """Copies the next small part, on the event loop. Returns False once the copy is complete.

        No log entry is applied until the copy is complete.
        """

    def chunks(self) -> Iterator[bytes]:
        """Yields the encoded state in chunks of bounded size. Any thread may call it.

        Equal states must yield identical chunks, because members compare hashes of them.
        """


class SnapshotHooks(Protocol):
    """The state machine's interface for taking and restoring snapshots.

    Attributes:
        form: the version of the encoding. Equal states give equal bytes only within one version.
    """

    @property
    def form(self) -> int: ...

    def capture(self) -> Captured:
        """Starts an incremental copy of the state at the applied index. Runs on the event loop."""

    def restore(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        """Builds a state from the chunks, in the snapshot thread.

        Returns a callback that makes it the live state, to be called on the event loop.
        """


@dataclass(frozen=True)
class Snapshot:
    """A complete snapshot file.

    Attributes:
        at, term: log index and term of the last entry it holds.
        digest: a hash of its chunks; equal for equal states.
        configuration: the member list as of that entry. It is None if the members have never
            changed, and always None in a backup.
    """

    path: Path
    at: int
    term: int
    size_bytes: int
    digest: bytes
    configuration: Configuration | None = None

    @property
    def base(self) -> Base:
        return Base(self.at, self.term)


class _Header(msgspec.Struct, frozen=True, array_like=True):
    format_version: int
    cluster_id: str
    at: int
    term: int
    configuration: Configuration | None = None


class SnapshotStore:
    """The snapshots of one folder. `write` and `read` may run in any thread, one at a time."""

    def __init__(self, folder: Path, *, cluster_id: str, disk: Disk = DISK) -> None:
        self._folder = folder
        self._cluster_id = cluster_id
        self._disk = disk

    @classmethod
    def of_file(cls, path: Path) -> SnapshotStore:
        """Returns a store for reading the backup at `path`, whichever cluster it belongs to.

        Raises RaftError or OSError.
        """
        store = cls(path.parent, cluster_id="", disk=READ_ONLY)
        with path.open("rb") as file:
            if file.read(len(_MAGIC)) != _MAGIC:
                raise RaftError(f"{path} is not a Tocsin backup, or is damaged at byte 0")
            store._cluster_id = store._decode_header(file.fileno(), path)[0].cluster_id
        return store

    @property
    def cluster_id(self) -> str:
        return self._cluster_id

    def load(self) -> list[Snapshot]:
        """Returns the complete snapshots, newest first, and deletes unfinished files.

        Only header and footer are checked here; `read` checks the rest.

        Raises:
            SnapshotDamaged, OSError: there are snapshot files, but none can be read.
            WrongDataDir: a file belongs to another cluster.
        """
        self._disk.make_folder(self._folder)
        found = []
        for name in self._disk.names(self._folder):
            path = self._folder / name
            if name.endswith(".tmp"):
                self._disk.remove(path)
            elif name.endswith(".snap"):
                found.append(path)
        newest: list[Snapshot] = []
        damage: Exception | None = None
        for path in reversed(found):
            try:
                newest.append(self.inspect(path))
            except (SnapshotDamaged, OSError) as error:
                logger.error("%s; trying another snapshot", error)
                damage = damage or error
        if damage is not None and not newest:
            raise damage
        return newest

    def write(
        self,
        base: Base,
        chunks: Iterable[bytes],
        *,
        path: Path | None = None,
        configuration: Configuration | None = None,
    ) -> Snapshot:
        """Writes a snapshot and makes it durable.

        Args:
            path: the destination of a backup; by default the file goes into the snapshot folder.

        Raises:
            OSError: the file could not be written. Existing snapshots are unchanged.
        """
        temporary = self._folder / "writing.tmp"
        if path is not None:
            temporary = path.with_name(path.name + ".tmp")
        try:
            fd = self._disk.create(temporary)
        except FileNotFoundError:
            self._disk.make_folder(self._folder)  # The folder was deleted while the node ran.
            fd = self._disk.create(temporary)
        try:
            digest = self._write(fd, base, chunks, configuration)
            self._disk.sync(fd)
            size = self._disk.size(fd)
        except BaseException:
            self._disk.close(fd)
            self._disk.remove(temporary)
            raise
        self._disk.close(fd)
        written = Snapshot(temporary, base.at, base.term, size, digest, configuration)
        return self._name(temporary, written, path)

    def read(self, snapshot: Snapshot) -> Iterator[bytes]:
        """Yields the chunks, verifying each checksum and finally the digest.

        Raises:
            SnapshotDamaged, OSError.
        """
        with self._reading(snapshot.path) as fd:
            yield from self._read(fd, snapshot.path)

    def decode(self, snapshot: Snapshot, build: Callable[[Iterator[bytes]], T]) -> T:
        """Returns `build(chunks)`, and verifies the whole file even if `build` stops early.

        Raises:
            SnapshotDamaged, OSError.
            msgspec.DecodeError: the file is intact, but `build` does not understand it.
        """
        chunks = self.read(snapshot)
        try:
            built = build(chunks)
        except msgspec.DecodeError:
            # Read the rest of the file first, which raises SnapshotDamaged if the cause is damage.
            # A range of zeros passes the chunk checksums, so only the final digest reveals it.
            deque(chunks, maxlen=0)
            raise
        deque(chunks, maxlen=0)
        return built

    def verify(self, snapshot: Snapshot) -> Iterator[bytes]:
        """Yields verified chunks, after checking that the file is the one `snapshot` describes."""
        try:
            same = self.inspect(snapshot.path) == snapshot
        except WrongDataDir:
            same = False
        if not same:
            raise SnapshotDamaged(snapshot.path, 0, "another snapshot is in its place")
        yield from self.read(snapshot)

    def receive(self, size_bytes: int) -> Incoming:
        """Creates a temporary file for a snapshot that another node is sending."""
        temporary = self._folder / "receiving.tmp"
        return Incoming(self._disk, self._disk.create(temporary), temporary, size_bytes)

    def accept(self, incoming: Incoming) -> Snapshot:
        """Syncs and verifies a received snapshot, and gives it its final name.

        Raises:
            SnapshotDamaged, OSError.
        """
        incoming.sync_and_close()
        found = self.inspect(incoming.path)
        for _ in self.read(found):
            pass
        return self._name(incoming.path, found)

    def forget(self, keep: list[Snapshot]) -> None:
        """Deletes the snapshot files that are not in `keep`.

        A file newer than all of `keep` stays, because it was created after the caller chose them.
        """
        kept = {snapshot.path.name for snapshot in keep}
        for name in self._disk.names(self._folder):
            if name.endswith(".snap") and name not in kept and name < max(kept, default=""):
                self._disk.remove(self._folder / name)

    def open(self, snapshot: Snapshot) -> int:
        return self._disk.open(snapshot.path)

    def read_at(self, snapshot: Snapshot, fd: int, size_bytes: int, offset: int) -> bytes:
        """Reads a byte range without verifying checksums. Raises SnapshotDamaged or OSError."""
        data = self._disk.read_at(fd, size_bytes, offset)
        if len(data) < size_bytes:
            raise SnapshotDamaged(
                snapshot.path, self._disk.size(fd), f"it ends here, not at {snapshot.size_bytes}"
            )
        return data

    def close(self, fd: int) -> None:
        self._disk.close(fd)

    def _write(
        self, fd: int, base: Base, chunks: Iterable[bytes], configuration: Configuration | None
    ) -> bytes:
        fields = (self._cluster_id, base.at, base.term)
        header = msgspec.msgpack.encode(
            (1, *fields) if configuration is None else (FORMAT_VERSION, *fields, configuration)
        )
        waiting = [_MAGIC, _frame(header), header]
        size = sum(map(len, waiting))
        offset = synced = count = 0
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for chunk in chunks:
            count += 1
            digest.update(len(chunk).to_bytes(8, "little"))
            digest.update(chunk)
            waiting += (_frame(chunk), chunk)
            size += _FRAME.size + len(chunk)
            if size >= _WRITE_BYTES:
                self._disk.write(fd, b"".join(waiting), offset)
                offset, size, waiting = offset + size, 0, []
            if offset - synced >= _SYNC_BYTES:
                self._disk.datasync(fd)
                synced = offset
        footer = struct.pack("<Q32s", count, digest.digest())
        waiting.append(footer + zlib.crc32(footer).to_bytes(4, "little"))
        self._disk.write(fd, b"".join(waiting), offset)
        return digest.digest()

    def _name(self, temporary: Path, found: Snapshot, path: Path | None = None) -> Snapshot:
        path = path or self._folder / f"{found.at:020d}-{found.term:020d}.snap"
        self._disk.rename(temporary, path)
        self._disk.sync_folder(path.parent)
        return replace(found, path=path)

    def inspect(self, path: Path) -> Snapshot:
        """Reads only a file's header and footer. Raises the same errors as `load`."""
        with self._reading(path) as fd:
            size = self._disk.size(fd)
            header, _ = self._read_header(fd, path)
            start = size - _FOOTER.size
            footer = self._disk.read_at(fd, _FOOTER.size, max(start, 0))
        if start < 0 or zlib.crc32(footer[:-4]) != int.from_bytes(footer[-4:], "little"):
            why = "its footer is missing or wrong, so the file may be cut short"
            raise SnapshotDamaged(path, max(start, 0), why)
        _, digest, _ = _FOOTER.unpack(footer)
        return Snapshot(path, header.at, header.term, size, digest, header.configuration)

    @contextmanager
    def _reading(self, path: Path) -> Iterator[int]:
        fd = self._disk.open(path)
        try:
            yield fd
        except OSError as error:
            # Add the path, because an error from a call on a descriptor does not name the file.
            error.filename = str(path)
            raise
        finally:
            self._disk.close(fd)

    def _read(self, fd: int, path: Path) -> Iterator[bytes]:
        size = self._disk.size(fd)
        _, offset = self._read_header(fd, path)
        digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
        end = size - _FOOTER.size
        count = 0
        while offset < end:
            chunk, after = self._read_chunk(fd, path, offset, end)
            digest.update(len(chunk).to_bytes(8, "little"))
            digest.update(chunk)
            offset = after
            count += 1
            yield chunk
        footer = self._disk.read_at(fd, _FOOTER.size, end)
        if footer[:-4] != struct.pack("<Q32s", count, digest.digest()):
            raise SnapshotDamaged(path, end, "its chunks do not match its digest")

    def _decode_header(self, fd: int, path: Path) -> tuple[_Header, int]:
        if self._disk.read_at(fd, len(_MAGIC), 0) != _MAGIC:
            raise SnapshotDamaged(path, 0, "it has no snapshot header")
        data, offset = self._read_chunk(fd, path, len(_MAGIC), self._disk.size(fd))
        try:
            header = msgspec.msgpack.decode(data, type=_Header)
        except msgspec.DecodeError as error:  # A zeroed header passes the checksum.
            raise SnapshotDamaged(path, len(_MAGIC), f"its header is invalid: {error}") from error
        if not 1 <= header.format_version <= FORMAT_VERSION:
            raise SnapshotDamaged(
                path, 0, f"format {header.format_version}; this program reads 1 to {FORMAT_VERSION}"
            )
        return header, offset

    def _read_header(self, fd: int, path: Path) -> tuple[_Header, int]:
        header, offset = self._decode_header(fd, path)
        if header.cluster_id != self._cluster_id:
            raise WrongDataDir(
                f"snapshot {path} belongs to cluster {header.cluster_id}, not to {self._cluster_id}"
            )
        return header, offset

    def _read_chunk(self, fd: int, path: Path, offset: int, end: int) -> tuple[bytes, int]:
        head = self._disk.read_at(fd, _FRAME.size, offset)
        start = offset + _FRAME.size
        if start > end:
            raise SnapshotDamaged(path, offset, "it ends inside a chunk")
        length, crc = _FRAME.unpack(head)
        if length > min(_CHUNK_BYTES_MAX, end - start):
            raise SnapshotDamaged(path, offset, "it ends inside a chunk")
        data = self._disk.read_at(fd, length, start)
        if len(data) != length or zlib.crc32(data) != crc:
            raise SnapshotDamaged(path, offset, "a chunk does not match its checksum")
        return data, start + length


class Incoming:
    """A snapshot that is being received. Chunks go straight to a temporary file."""

    def __init__(self, disk: Disk, fd: int, path: Path, size_bytes: int) -> None:
        self.path = path
        self.size_bytes = size_bytes
        self.received_bytes = 0
        self._disk = disk
        self._fd = fd

    @property
    def complete(self) -> bool:
        return self.received_bytes == self.size_bytes

    def add(self, offset: int, data: bytes) -> None:
        """Appends a chunk, or ignores it if its offset is wrong. The leader then resends it."""
        if offset == self.received_bytes and offset + len(data) <= self.size_bytes:
            self._disk.write(self._fd, data, offset)
            self.received_bytes += len(data)

    def sync_and_close(self) -> None:
        try:
            self._disk.sync(self._fd)
        finally:
            self.close()

    def close(self) -> None:
        if self._fd >= 0:
            self._disk.close(self._fd)
            self._fd = -1


def _frame(data: bytes) -> bytes:
    if len(data) > _CHUNK_BYTES_MAX:
        raise SnapshotFailed(
            f"a snapshot chunk has {len(data)} bytes; the limit is {_CHUNK_BYTES_MAX}"
        )
    return _FRAME.pack(len(data), zlib.crc32(data))
