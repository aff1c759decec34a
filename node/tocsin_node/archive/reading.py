"""Reads the file, for services and for peers."""

import contextlib
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from msgspec.structs import replace

from tocsin_node.archive.database import SWEPT, Database
from tocsin_node.archive.records import (
    BATCH_BYTES,
    Batch,
    Contents,
    Cursor,
    Definition,
    Floor,
    Page,
    Rows,
    RunGroup,
    Source,
    Span,
    Unavailable,
)
from tocsin_node.clock import HostClock

Parameters = Sequence[object] | Mapping[str, object]

_STEPS_PER_CHECK = 10_000  # SQLite instructions between two clock readings
_NUMBER_BYTES = 8


def query(database: Database, text: str, parameters: Parameters, timeout_s: float) -> Rows:
    sql, clock = database.sql, HostClock()
    end_ms = clock.elapsed_ms() + timeout_s * 1_000
    sql.execute("PRAGMA query_only = ON")
    sql.set_progress_handler(lambda: clock.elapsed_ms() > end_ms, _STEPS_PER_CHECK)
    try:
        return _fetch(sql.execute(text, parameters))
    finally:
        sql.set_progress_handler(None, 0)
        sql.execute("PRAGMA query_only = OFF")


def _fetch(cursor: sqlite3.Cursor) -> Rows:
    rows, size = [], 0
    with contextlib.closing(cursor):
        for row in cursor:
            rows.append(row)
            size += sum(len(v) if isinstance(v, bytes | str) else _NUMBER_BYTES for v in row)
            if size >= BATCH_BYTES:
                return Rows(rows, is_cut=True)
    return Rows(rows)


def held_spans(database: Database) -> list[Span]:
    rows = database.sql.execute("SELECT * FROM spans ORDER BY rowid")
    return [replace(Span(*row), is_imported=bool(row[-1])) for row in rows]


def contents(database: Database) -> Contents:
    file = database.size_bytes(), database.file_id(), database.unused_file()
    oldest_ms = database.value("SELECT min(end_ms) FROM runs") or 0
    return Contents(held_spans(database), _floors(database), *file, oldest_ms)


def swept_jobs(database: Database) -> Iterator[tuple[str, int]]:
    """The names and deletion times of the jobs whose runs have been removed."""
    return database.sql.execute("SELECT job, time_ms FROM gone WHERE is_swept = ?", (SWEPT,))


def _floors(database: Database) -> list[Floor]:
    rows = database.sql.execute("SELECT kind, namespace, floor_ms FROM usage WHERE floor_ms")
    return [Floor(*row) for row in rows]


def page(database: Database, cursor: Cursor) -> Page:
    """The next rows for a peer. The last page also says what the limits had removed by then."""
    if cursor.file != database.file_id():
        raise Unavailable("its file was replaced")
    after = cursor.after or (cursor.from_ms, "", 0)
    text = _RUNS if cursor.in_runs else _DEFINITIONS
    rows, is_cut = _fetch(database.sql.execute(text, (*after, cursor.to_ms, cursor.shard)))
    batch = Batch()
    for (restore_ms, is_imported), alike in groupby(rows, lambda row: row[3:5]):
        source = Source(cursor.shard, restore_ms, bool(is_imported))
        if cursor.in_runs:
            runs = list(alike)
            batch.runs.append(RunGroup(source, [row[5] for row in runs], [row[6] for row in runs]))
        else:
            batch.definitions += [Definition(source, *row[5:]) for row in alike]
    if is_cut:
        return Page(batch, replace(cursor, after=rows[-1][:3]))
    if not cursor.in_runs:
        return Page(batch, replace(cursor, in_runs=True, after=None))
    batch.floors = [floor for floor in _floors(database) if floor.time_ms >= cursor.from_ms]
    return Page(batch, None)


_RUNS = """
SELECT end_ms, namespace, rowid, restore_ms, is_imported, record, owner_ms FROM runs
WHERE (end_ms, namespace, rowid) > (?, ?, ?) AND end_ms <= ? AND shard = ? ORDER BY 1, 2, 3
"""
_DEFINITIONS = """
SELECT time_ms, namespace, rowid, restore_ms, is_imported, record,
    time_ms, owner_ms, principal, action
FROM definitions
WHERE (time_ms, namespace, rowid) > (?, ?, ?) AND time_ms <= ? AND shard = ? ORDER BY 1, 2, 3
"""
