"""Opens the archive's file, and starts a new one if it is damaged.

The processes of all of a node's shards share the file with the highest number. A file is replaced
by creating the next number, because renaming a database that others have open can corrupt it.
"""

import contextlib
import os
import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from tocsin._platform.files import lock
from tocsin_node.archive.records import TimedOut, Unavailable, continues

FORMAT = 1
LOCK_WAIT_S = 20.0
SQLITE_MIN = 3, 24  # for upserts
# The values of `gone.is_swept`. 0.5.0 lacks the last, which is not written before schema 9.
UNDECIDED, SWEPT, KEPT = range(3)

_T = TypeVar("_T")
_DAMAGED = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB
_FILE = re.compile(r"archive-([0-9]{1,9})\.db")

# `synchronous = NORMAL` may lose the last transactions with the power, together with their spans.
_SETTINGS = """
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = ON;
PRAGMA cache_size = -32768;
PRAGMA wal_autocheckpoint = 8192;
PRAGMA journal_size_limit = 67108864;
"""

_TABLES = f"""
PRAGMA auto_vacuum = INCREMENTAL;
PRAGMA journal_mode = WAL;
BEGIN IMMEDIATE;
CREATE TABLE file AS SELECT hex(randomblob(8)) AS id;
CREATE TABLE spans (shard, incarnation, from_index, to_index, from_ms, to_ms, is_imported);

CREATE TABLE runs (
    namespace, job, uid, name, create_ms, create_index, nominal_ms, key, is_child,
    end_ms, end_index, state, took_ms, shard, restore_ms, is_imported, owner_ms, record
);
CREATE INDEX runs_by_name ON runs (name);
CREATE INDEX runs_by_job ON runs (job, is_child, create_ms);
CREATE INDEX runs_by_namespace ON runs (namespace, is_child, create_ms);
CREATE INDEX runs_by_end ON runs (end_ms, namespace);
CREATE INDEX runs_to_evict ON runs (namespace, end_ms);
CREATE INDEX runs_unsuccessful ON runs (namespace, is_child, create_ms) WHERE state != 'SUCCEEDED';
CREATE INDEX runs_by_key ON runs (job, key, create_ms) WHERE key != '';

-- A definition is in force from time_ms until replaced_ms, which is NULL for a current one.
CREATE TABLE definitions (
    namespace, job, uid, version, create_ms, time_ms, replaced_ms, principal, action,
    is_deleted, shard, restore_ms, is_imported, owner_ms, record
);
CREATE UNIQUE INDEX definitions_by_job ON definitions (job, time_ms, version);
CREATE INDEX definitions_by_time ON definitions (time_ms, namespace);
CREATE INDEX definitions_by_end ON definitions (replaced_ms) WHERE replaced_ms NOTNULL;
CREATE INDEX definitions_to_evict ON definitions (namespace, replaced_ms) WHERE replaced_ms NOTNULL;

-- Deleted jobs. Once swept, their runs are refused, unless a later restore brought them back.
CREATE TABLE gone (job, uid, time_ms, is_swept, PRIMARY KEY (job, uid)) WITHOUT ROWID;
CREATE INDEX gone_by_time ON gone (is_swept, time_ms);

-- By table and namespace: the bytes that a limit may remove, and up to when it has done so.
CREATE TABLE usage (
    kind, namespace, bytes DEFAULT 0, floor_ms DEFAULT 0, PRIMARY KEY (kind, namespace)
) WITHOUT ROWID;
CREATE TRIGGER run_deleted AFTER DELETE ON runs BEGIN
    UPDATE usage SET bytes = bytes - length(old.record)
    WHERE kind = 'runs' AND namespace = old.namespace;
END;
CREATE TRIGGER definition_replaced AFTER UPDATE ON definitions WHEN old.replaced_ms IS NULL BEGIN
    INSERT INTO usage VALUES ('definitions', old.namespace, length(old.record), 0)
    ON CONFLICT (kind, namespace) DO UPDATE SET bytes = bytes + excluded.bytes;
END;
CREATE TRIGGER definition_deleted AFTER DELETE ON definitions WHEN old.replaced_ms NOTNULL BEGIN
    UPDATE usage SET bytes = bytes - length(old.record)
    WHERE kind = 'definitions' AND namespace = old.namespace;
END;
PRAGMA user_version = {FORMAT};
COMMIT;
"""  # noqa: S608 - FORMAT is a constant


class Database:
    """One process's connection to the archive in a folder, or in memory without one."""

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._connection: sqlite3.Connection | None = None
        self._number = self._inode = 0

    @property
    def sql(self) -> sqlite3.Connection:
        if self._connection is None:
            self._connection = self._open()
        return self._connection

    def run(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Calls `function(self, *arguments)` on the current file. Raises Unavailable."""
        try:
            return self._call(function, *arguments)
        except sqlite3.DatabaseError as error:
            code = _code_of(error)
            if code == sqlite3.SQLITE_INTERRUPT:
                raise TimedOut("the query reached its time limit") from None
            if code in _DAMAGED:
                with contextlib.suppress(OSError):  # The next call tries again.
                    self.set_aside()
                raise Unavailable("its file is damaged") from None
            raise Unavailable(str(error)) from None
        except (OSError, msgspec.DecodeError) as error:
            raise Unavailable(str(error)) from None

    @contextlib.contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        with self.writing() as sql, sql:
            sql.execute("BEGIN IMMEDIATE")
            yield sql

    @contextlib.contextmanager
    def writing(self) -> Iterator[sqlite3.Connection]:
        """Surrounds every write and checkpoint, so that no two processes do them at once.

        Most releases of SQLite before 3.51.3 can otherwise lose a commit (the "WAL-reset bug").
        """
        sql = self.sql
        with self._lock("write.lock"):
            yield sql

    def value(self, query: str, *parameters: object) -> Any:
        """The first column of the first row; None without a row."""
        rows = self.sql.execute(query, parameters).fetchall()
        return rows[0][0] if rows else None

    def file_id(self) -> str:
        return str(self.value("SELECT id FROM file"))

    def size_bytes(self) -> int:
        pages = self.value("PRAGMA page_count") - self.value("PRAGMA freelist_count")
        return int(pages * self.value("PRAGMA page_size"))

    def require_space(self, free_bytes: int) -> None:
        if self._folder is not None and shutil.disk_usage(self._folder).free < free_bytes:
            raise Unavailable("its disk has only the space that the journal and snapshots need")

    def set_aside(self) -> None:
        """Starts an empty file. The last one stays, because it may be the only copy."""
        self.close()
        if self._folder is not None:
            self._create(self._number + 1)
            self._remove_below(self._number)

    def unused_file(self) -> str:
        path = self._folder and self._path(self._number - 1)
        return str(path) if path and path.exists() else ""

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Confirms damage on a new connection, because SQLite reports a failed read as damage."""
        self._close_if_replaced()
        try:
            return function(self, *arguments)
        except sqlite3.DatabaseError as error:
            if _code_of(error) not in _DAMAGED:
                raise
        self.close()
        return function(self, *arguments)

    def _close_if_replaced(self) -> None:
        if self._folder is not None and self._newest() != (self._number, self._inode):
            self.close()

    def _newest(self) -> tuple[int, int]:
        """The number and inode of the current file, which is created if there is none."""
        assert self._folder is not None
        self._folder.mkdir(mode=0o700, exist_ok=True)
        names = map(_FILE.fullmatch, os.listdir(self._folder))
        number = max((int(found[1]) for found in names if found), default=0)
        if not number:
            self._create(number := self._number + 1)
            self._remove_below(number)  # A deleted file may have left its write-ahead log.
        return number, self._path(number).stat().st_ino

    def _remove_below(self, number: int) -> None:
        assert self._folder is not None
        for path in self._folder.iterdir():
            if (found := _FILE.match(path.name)) and int(found[1]) < number:
                path.unlink(missing_ok=True)

    def _create(self, number: int) -> None:
        with contextlib.suppress(FileExistsError):
            self._path(number).touch(mode=0o600, exist_ok=False)

    def _path(self, number: int) -> Path:
        assert self._folder is not None
        return self._folder / f"archive-{number}.db"

    def _open(self) -> sqlite3.Connection:
        _check_library()
        path = ":memory:"
        if self._folder is not None:
            self._number, self._inode = self._newest()
            path = str(self._path(self._number))
        sql = sqlite3.connect(path, timeout=LOCK_WAIT_S, isolation_level=None)
        try:
            sql.create_function("continues", 2, continues)
            with self._lock("open.lock"):  # so that only one process creates the tables
                (version,) = sql.execute("PRAGMA user_version").fetchone()
                if version > FORMAT:
                    raise Unavailable(f"a newer release wrote {path}")
                sql.executescript(_SETTINGS if version else _TABLES + _SETTINGS)
        except BaseException:
            sql.close()
            raise
        return sql

    @contextlib.contextmanager
    def _lock(self, name: str) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if self._folder is not None:
                # NFS locks only a file that is open for writing.
                descriptor = os.open(self._folder / name, os.O_RDWR | os.O_CREAT, 0o600)
                stack.callback(os.close, descriptor)
                lock(descriptor)
            yield


def _code_of(error: sqlite3.Error) -> int:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _check_library() -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as sql, contextlib.suppress(sqlite3.Error):
        if sqlite3.sqlite_version_info >= SQLITE_MIN and sql.execute("SELECT json('0')"):
            return
    raise Unavailable(
        "it needs SQLite {}.{} or later with the JSON functions, ".format(*SQLITE_MIN)
        + f"and this Python has {sqlite3.sqlite_version}"
    )
