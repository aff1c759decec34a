"""Small logs, as rows of one SQLite file. See docs/internals/storage.md."""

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

from tocsin_node.runtime.paths import exists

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
_COLUMNS = ["id", "crc", "record"]
_SELECT = "SELECT id, CAST(crc AS INTEGER), CAST(record AS BLOB) FROM logs"
_DAMAGED = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}
_SUSPECT = {*_DAMAGED, sqlite3.SQLITE_ERROR}  # The last includes a missing table or column.

# In SQLite's file format, a table's leaf page holds a header, a pointer to each cell, unused
# space, and then the cells.
_LEAF_PAGE = 13
_LEAF_HEADER = struct.Struct(">BHHHB")
_CELL_POINTER_BYTES = 2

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
        if exists(self._path):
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
        rows = [(row, zlib.crc32(record), record) for row, record in records.items()]
        with self._opened() as sql:
            if not self._is_writable:
                sql.execute("PRAGMA journal_mode = WAL")
                with contextlib.suppress(OSError), self._reserve.open("ab") as file:
                    if shutil.disk_usage(self._path).free > 2 * RESERVE_BYTES:
                        os.posix_fallocate(file.fileno(), 0, RESERVE_BYTES)
                self._is_writable = True
            with sql:
                sql.execute("BEGIN")
                sql.executemany("REPLACE INTO logs VALUES (?, ?, ?)", rows)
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

        Writing into the open file is safe. The connection's exclusive lock keeps other processes
        out, and after the checkpoint the file has the newest version of every page. SQLite neither
        interprets nor checksums the unused bytes, so an interrupted write harms nothing. The
        connection is then closed, because its cache still has the old bytes, and because closing
        another descriptor of the file releases its POSIX lock.
        """
        self.shrink()
        if self._has_remnants and exists(self._path):
            with self._opened() as sql:
                sql.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            with contextlib.closing(self), self._path.open("r+b", buffering=0) as file:
                while len(page := file.read(PAGE_BYTES)) == PAGE_BYTES:
                    start, end = _unused_range(page)
                    if (unused := page[start:end]).strip(b"\0"):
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
        if self._sql and not exists(self._path):
            self._discard("it was deleted")
        try:
            if not self._sql:
                self._path.parent.mkdir(mode=0o700, exist_ok=True)
                self._sql = sqlite3.connect(
                    self._path, isolation_level=None, check_same_thread=False
                )
                self._sql.executescript(_SETTINGS)
                if not self._sql.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
                    self._sql.executescript(_CREATE)
            yield self._sql
        except (sqlite3.Error, UnicodeDecodeError) as error:
            self.close()
            if _code_of(error) in _SUSPECT and _is_damaged(self._path):
                self._discard(str(error))
            else:
                self._reserve.unlink(missing_ok=True)
            raise OSError(errno.EIO, str(error)) from error

    def _discard(self, reason: str) -> None:
        log.warning("discarding the run logs in %s: %s", self._path, reason)
        self.close()
        self.lost += self._ids.keys() - self._changed.keys()
        self._ids, self._removed = {key: self._ids[key] for key in self._changed}, []
        for suffix in "-wal", "":
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)


def _code_of(error: sqlite3.Error | UnicodeDecodeError) -> int:
    """SQLite's primary result code, or CORRUPT for two signs of damage that lack that code."""
    quotes_damaged_text = isinstance(error, UnicodeDecodeError)
    if quotes_damaged_text or str(error) == "unsupported file format":
        return sqlite3.SQLITE_CORRUPT
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _is_damaged(path: Path) -> bool:
    """Whether a check on a new connection proves damage. Raises OSError if a read fails."""
    try:
        with contextlib.closing(sqlite3.connect(path)) as sql:
            sql.executescript(_SETTINGS)
            sql.text_factory = lambda text: text.decode(errors="replace")
            columns = [name for _, name, *_ in sql.execute("PRAGMA table_info(logs)")]
            if columns == _COLUMNS and sql.execute("PRAGMA quick_check").fetchall() == [("ok",)]:
                return False
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if _code_of(error) not in _DAMAGED:
            return False
    # SQLite also reports corruption when the disk fails a read, which may succeed later.
    with path.open("rb") as file:
        while file.read(256 * PAGE_BYTES):
            pass
    return True


def _unused_range(page: bytes) -> tuple[int, int]:
    """The offsets between a leaf page's cell pointers and its cells. Empty for other pages."""
    kind, _first_freeblock, cell_count, cells_start, _fragments = _LEAF_HEADER.unpack_from(page)
    if kind != _LEAF_PAGE:
        return 0, 0
    return _LEAF_HEADER.size + _CELL_POINTER_BYTES * cell_count, cells_start


def _decode(crc: int, record: bytes | None) -> SmallLog | None:
    if record and zlib.crc32(record) == crc:
        return msgspec.msgpack.decode(record, type=SmallLog)
    return None
