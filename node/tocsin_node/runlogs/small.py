"""Small logs, as rows of one SQLite file. See docs/internals/storage.md."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import sqlite3
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

FILE_NAME = "small-1.db"  # with the format's number
DATA_BYTES = 3700  # With the longest names, a row still fits one page.
PAGE_BYTES = 4096
RESERVE_BYTES = 4 * 1024**2  # for a checkpoint and one step of deletions
STEP_ROWS = 64

_SETTINGS = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = ON;
PRAGMA temp_store = MEMORY;
PRAGMA wal_autocheckpoint = 500;
"""
_CREATE = f"""
PRAGMA page_size = {PAGE_BYTES};
PRAGMA auto_vacuum = FULL;
CREATE TABLE logs (id INTEGER PRIMARY KEY, crc INTEGER, record BLOB);
"""
_SELECT = "SELECT id, crc, CAST(record AS BLOB) FROM logs"
_LEAF_PAGE = 13  # of a table, in SQLite's file format
_DAMAGED = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}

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
    def size(self) -> int:
        """Its share of a page of equal rows."""
        return PAGE_BYTES // (PAGE_BYTES // (160 + len(self.namespace) + len(self.data)))


class SmallLogs:
    """Collects changes until `commit`. Methods raise OSError, and need the store's lock."""

    def __init__(self, folder: Path) -> None:
        self.lost: list[str] = []  # keys of damaged logs, for the store to take
        self._path, self._reserve = folder / FILE_NAME, folder / "small.reserve"
        self._sql: sqlite3.Connection | None = None
        self._ids: dict[str, int] = {}  # An index in the file would double each write.
        self._last_id = 0
        self._changed: dict[str, SmallLog] = {}
        self._removed: list[int] = []
        self._is_writable = False
        self._has_remnants = True

    def __contains__(self, key: str) -> bool:
        return key in self._ids

    def load(self) -> Iterator[SmallLog]:
        if self._path.exists():
            with self._opened() as sql:
                for row, crc, record in sql.execute(_SELECT):
                    self._last_id = max(self._last_id, row)
                    if small := _decode(crc, record):
                        self.remove(small.key)
                        self._ids[small.key] = row
                        yield small
                    else:
                        self._removed.append(row)

    def get(self, key: str) -> SmallLog | None:
        if key in self._changed or key not in self._ids:
            return self._changed.get(key)
        row = self._ids[key]
        with self._opened() as sql:
            for _, crc, record in sql.execute(f"{_SELECT} WHERE id = ?", (row,)).fetchall():
                if (small := _decode(crc, record)) and small.key == key:
                    return small
        self.remove(key)
        self.lost.append(key)
        return None

    def put(self, small: SmallLog) -> None:
        self._last_id += 1
        self._ids.setdefault(small.key, self._last_id)
        self._changed[small.key] = small

    def remove(self, key: str) -> None:
        if key in self._ids:
            self._changed.pop(key, None)
            self._removed.append(self._ids.pop(key))

    def commit(self) -> None:
        """Writes the changed logs in one transaction. After a failure, they are still waiting."""
        if not self._changed:
            return
        records = {self._ids[k]: msgspec.msgpack.encode(v) for k, v in self._changed.items()}
        values = [each for row, rec in records.items() for each in (row, zlib.crc32(rec), rec)]
        with self._opened() as sql:
            if not self._is_writable:
                sql.execute("PRAGMA journal_mode = WAL")
                with contextlib.suppress(OSError), self._reserve.open("ab") as file:
                    if shutil.disk_usage(self._path).free > 2 * RESERVE_BYTES:
                        os.posix_fallocate(file.fileno(), 0, RESERVE_BYTES)
                self._is_writable = True
            marks = ",".join(["(?,?,?)"] * len(records))
            sql.execute(f"REPLACE INTO logs VALUES {marks}", values)  # noqa: S608
        self._changed.clear()

    def shrink(self) -> None:
        """Deletes the rows of removed logs, and returns their space."""
        # A failure frees the reserve. Memory is the last resort, as a crash then damages the file.
        for journal in ("WAL", "WAL", "MEMORY") if self._removed else ():
            with contextlib.suppress(OSError), self._opened() as sql:
                self._has_remnants = True
                sql.execute(f"PRAGMA journal_mode = {journal}")
                while rows := self._removed[-STEP_ROWS:]:
                    sql.execute(f"DELETE FROM logs WHERE id IN ({','.join(map(str, rows))})")  # noqa: S608
                    del self._removed[-STEP_ROWS:]
                sql.execute("PRAGMA wal_checkpoint(TRUNCATE)")
                return

    def erase(self) -> None:
        """Leaves no byte of a removed log.

        Despite `secure_delete`, a row that SQLite moves can leave a copy in the unused middle of
        its old page. VACUUM would clear that too, but needs twice the file's size in free space.
        """
        self.shrink()
        if self._has_remnants and self._path.exists():
            with self._opened() as sql:
                sql.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            with contextlib.closing(self), self._path.open("r+b", buffering=0) as file:
                while len(page := file.read(PAGE_BYTES)) == PAGE_BYTES:
                    kind, _, cells, end = struct.unpack_from(">BHHH", page)
                    start = 8 + 2 * cells
                    if kind == _LEAF_PAGE and (unused := page[start:end]).strip(b"\0"):
                        offset = file.tell() - PAGE_BYTES + start
                        os.pwrite(file.fileno(), bytes(len(unused)), offset)
        self._has_remnants = False

    def close(self) -> None:
        if self._sql:
            with contextlib.suppress(sqlite3.Error, UnicodeDecodeError):
                self._sql.execute("PRAGMA journal_mode = MEMORY")  # Opening then needs no inode.
            self._sql.close()
        self._sql, self._is_writable = None, False

    @contextlib.contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        if self._sql and not os.access(self._path, os.F_OK):
            self._discard("it was deleted")
        try:
            if not self._sql:
                self._path.parent.mkdir(mode=0o700, exist_ok=True)
                self._sql = sqlite3.connect(
                    self._path, isolation_level=None, check_same_thread=False
                )
                self._sql.executescript(_SETTINGS)
                if not self._sql.execute("PRAGMA page_count").fetchone()[0]:
                    self._sql.executescript(_CREATE)
            yield self._sql
        except (sqlite3.Error, UnicodeDecodeError) as error:  # A message can quote damaged text.
            if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF in _DAMAGED:
                self._discard(str(error))
            else:
                self._reserve.unlink(missing_ok=True)
                self.close()
            raise OSError(errno.EIO, str(error)) from error

    def _discard(self, reason: str) -> None:
        log.warning("discarding the run logs in %s: %s", self._path, reason)
        self.close()
        self.lost += self._ids.keys() - self._changed.keys()
        self._ids, self._removed = {key: self._ids[key] for key in self._changed}, []
        for suffix in "-wal", "":
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)


def _decode(crc: int, record: bytes | None) -> SmallLog | None:
    if record and zlib.crc32(record) == crc:
        return msgspec.msgpack.decode(record, type=SmallLog)
    return None
