"""Small logs, in one file of equal slots for each size. See docs/internals/storage.md.

Unlike a database, the files need no journal: deleting takes no free space and leaves no copy, and
damage costs only the slots that it touches. A changed log is written to another slot before the old
one is cleared. So a killed process loses nothing, and `get` can run beside the one writing thread.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

FORMAT = 1
SLOT_BYTES = (256, 512, 1024, 2048, 4096, 8192)
SPARE_BYTES = 64 * 1024  # of free slots that a large file keeps, since shrinking it takes a sync

_HEADER = struct.Struct("<IH")  # the record's CRC-32 and length

log = logging.getLogger(__name__)


class SmallLog(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A log without gaps. The names are as in `store.Holding`."""

    key: str
    owner: str
    namespace: str
    job: str
    failed: bool = False
    is_complete: bool = False
    written_s: float = 0.0  # Unix time
    data: bytes = b""

    @property
    def progress(self) -> tuple[int, bool, bool]:
        return len(self.data), self.is_complete, self.failed


class _File:
    def __init__(self, folder: Path, size: int) -> None:
        self.folder, self.path, self.size = folder, folder / f"small-{FORMAT}.{size}", size
        self.keys: dict[int, str] = {}  # by slot
        self.free: set[int] = set()
        self.uncleared: set[int] = set()  # free slots that may still hold output
        self.descriptor: int | None = None

    def read(self, slot: int) -> SmallLog | None:
        with contextlib.suppress(FileNotFoundError), self.path.open("rb", buffering=0) as file:
            return _read(file.fileno(), self.size, slot)
        return None

    def write(self, slot: int, content: bytes) -> None:
        rest = content.ljust(self.size, b"\0")
        while rest:
            rest = rest[os.pwrite(self.writer(), rest, (slot + 1) * self.size - len(rest)) :]

    def release(self, slot: int) -> None:
        self.keys.pop(slot, None)
        self.free.add(slot)
        self.uncleared.add(slot)

    def writer(self) -> int:
        if self.descriptor is None:
            if not os.access(self.folder, os.F_OK):
                self.folder.mkdir(mode=0o700)
            self.descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)
        return self.descriptor

    def flush(self) -> None:
        for slot in list(self.uncleared):
            with contextlib.suppress(OSError):  # The next call tries again.
                self.write(slot, b"")
                self.uncleared.remove(slot)
        writer, self.descriptor = self.descriptor, None
        if writer is not None:
            os.close(writer)


class Slots:
    """The small logs of a folder. Only `get` may be called while another method runs."""

    def __init__(self, folder: Path) -> None:
        self._files = [_File(folder, size) for size in SLOT_BYTES]
        self._places: dict[str, tuple[_File, int]] = {}

    def __contains__(self, key: str) -> bool:
        return key in self._places

    def load(self) -> Iterator[tuple[SmallLog, int]]:
        """Yields each log and its slot's size, and again if a later version follows. Only reads."""
        for file in self._files.copy():
            try:
                reader = file.path.open("rb", buffering=0)
            except FileNotFoundError:
                continue
            except OSError as error:
                log.warning("cannot read the run logs in %s: %s", file.path, error.strerror)
                self._files.remove(file)
                continue
            with reader:
                for slot in range(-(-os.fstat(reader.fileno()).st_size // file.size)):
                    small = _read(reader.fileno(), file.size, slot)
                    rival = self.get(small.key) if small else None
                    if small and (not rival or rival.progress < small.progress):
                        self._assign(small.key, file, slot)
                        yield small, file.size
                    else:
                        file.release(slot)

    def get(self, key: str) -> SmallLog | None:
        """Returns None also if the log is damaged."""
        while place := self._places.get(key):
            small = place[0].read(place[1])
            if self._places.get(key) is place:  # Otherwise it has moved meanwhile.
                return small if small and small.key == key else None
        return None

    def put(self, small: SmallLog) -> int:
        """Returns the size of the log's new slot, or 0 if none is large enough."""
        content = _encode(small)
        for file in self._files:
            if len(content) <= file.size:
                slot = file.free.pop() if file.free else len(file.keys)
                try:
                    file.write(slot, content)
                except OSError:
                    file.release(slot)
                    raise
                self._assign(small.key, file, slot)
                return file.size
        return 0

    def remove(self, key: str) -> None:
        if place := self._places.pop(key, None):
            place[0].release(place[1])

    def shrink(self) -> Iterator[str]:
        """Returns free slots to the file system. Yields the keys of logs that were lost."""
        for file in self._files:
            if len(file.free) > min(SPARE_BYTES // file.size, len(file.keys) // 8):
                with contextlib.suppress(OSError):  # The node reports a failing disk.
                    yield from self._compact(file)

    def flush(self) -> None:
        """Clears the freed slots. Also closes the files, since someone may delete them."""
        for file in self._files:
            if file.uncleared or file.descriptor is not None:
                file.flush()

    def _assign(self, key: str, file: _File, slot: int) -> None:
        old, self._places[key] = self._places.get(key), (file, slot)
        file.keys[slot] = key
        file.free.discard(slot)
        file.uncleared.discard(slot)
        if old:
            old[0].release(old[1])

    def _compact(self, file: _File) -> Iterator[str]:
        holes = sorted(file.free, reverse=True)
        for slot in sorted(file.keys, reverse=True):
            if not holes or slot < holes[-1]:
                break
            small, key = file.read(slot), file.keys[slot]
            try:
                if small and small.key == key:
                    file.write(holes[-1], _encode(small))
                    self._assign(key, file, holes.pop())
                    continue
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # A full copy-on-write disk cannot overwrite until something is freed.
                os.truncate(file.path, slot * file.size)
            self.remove(key)
            yield key
        if file.keys:
            with contextlib.suppress(OSError):
                os.fdatasync(file.writer())  # Otherwise a power cut could lose the moved logs.
            os.truncate(file.path, len(file.keys) * file.size)
        else:
            file.path.unlink(missing_ok=True)
        file.free, file.uncleared = set(), set()


def _encode(small: SmallLog) -> bytes:
    record = msgspec.msgpack.encode(small)
    return _HEADER.pack(zlib.crc32(record), len(record)) + record


def _read(descriptor: int, size: int, slot: int) -> SmallLog | None:
    with contextlib.suppress(OSError, msgspec.DecodeError, struct.error):
        content = os.pread(descriptor, size, slot * size)
        checksum, length = _HEADER.unpack_from(content)
        if zlib.crc32(record := content[_HEADER.size :][:length]) == checksum:
            return msgspec.msgpack.decode(record, type=SmallLog)
    return None
