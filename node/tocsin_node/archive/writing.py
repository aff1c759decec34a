"""Writes batches. Their order does not matter, and a repeated one changes nothing."""

import sqlite3
from collections import Counter, defaultdict
from functools import cache
from itertools import chain, pairwise
from operator import itemgetter
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from tocsin_node.archive import reading, spans
from tocsin_node.archive.database import SWEPT, Database
from tocsin_node.archive.records import (
    Batch,
    Damage,
    Definition,
    Floor,
    RunGroup,
    Unavailable,
    decode_job,
    decode_run,
    decoded,
)
from tocsin_node.core.model import Job, Origin, Record, RunProgress, RunState, namespace_of

RESTORE = "restore"  # the action of a definition that a restore brought back
_PARAMETERS_MAX = 999  # in a statement, for SQLite before 3.32
_RUN_COLUMNS = 18


class _Run(Record, frozen=True):
    """The start of a `Run`. Many share their origin and stage, which are decoded once."""

    name: str
    job: str
    uid: int
    version: int
    origin: msgspec.Raw
    stage: msgspec.Raw


_decode_run = msgspec.msgpack.Decoder(_Run).decode
_decode_origin = msgspec.msgpack.Decoder(Origin).decode
_decode_stage = msgspec.msgpack.Decoder(RunProgress).decode


def write(database: Database, batch: Batch, free_bytes: int = 0, file: str = "") -> str:
    """Commits a batch, and returns the file's id.

    Args:
        free_bytes: the space that must be left on the disk.
        file: the id of the file that got the earlier records of the batch's spans, if any.
    """
    with database.transaction() as sql:
        database.require_space(free_bytes)
        own = database.file_id()
        if file not in ("", own):
            raise Unavailable("its file was replaced")
        for definition in batch.definitions:
            _add_definition(sql, definition)
        for group in batch.runs:
            _add_runs(sql, group)
        for floor in batch.floors:
            raise_floor(sql, floor)
        if batch.spans:
            held = spans.merged([*reading.held_spans(database), *batch.spans])
            sql.execute("DELETE FROM spans")
            sql.executemany("INSERT INTO spans VALUES (?,?,?,?,?,?,?)", map(astuple, held))
    return own


def repair(database: Database, damage: Damage, batch: Batch) -> list[int]:
    """Replaces damaged rows with a peer's intact records. Returns the shards of those left."""
    table, job, time_ms = damage
    column, key = ("end_ms", "name") if table == "runs" else ("time_ms", "version")
    decode = decode_run if table == "runs" else decode_job
    with database.transaction() as sql:
        text = f"SELECT {key}, rowid, shard, record FROM {table} WHERE {column} = ? AND job = ?"  # noqa: S608
        rows = sql.execute(text, (time_ms, job))
        left = {row[0]: row[1:3] for row in rows if decoded(decode, row[3]) is None}
        delete = f"DELETE FROM {table} WHERE rowid = ?"  # noqa: S608
        for group in batch.runs:
            for record, owner_ms in zip(group.records, group.owners_ms, strict=True):
                if (run := decoded(decode_run, record)) and run.name in left:
                    sql.execute(delete, left.pop(run.name)[:1])
                    _add_runs(sql, RunGroup(group.source, [record], [owner_ms]))
        for each in batch.definitions:
            new = decoded(decode_job, each.record)
            if new and new.name == job and new.version in left:
                sql.execute(delete, left.pop(new.version)[:1])
                _add_definition(sql, each)
    return sorted({shard for _, shard in left.values()})


def raise_floor(sql: sqlite3.Connection, floor: Floor) -> None:
    sql.execute(
        "INSERT INTO usage VALUES (?, ?, 0, ?) "
        "ON CONFLICT (kind, namespace) DO UPDATE SET floor_ms = max(floor_ms, excluded.floor_ms)",
        astuple(floor),
    )


def mark_gone(sql: sqlite3.Connection, job: str, uid: int, time_ms: int) -> None:
    sql.execute(
        "INSERT INTO gone VALUES (?, ?, ?, 0) "
        "ON CONFLICT (job, uid) DO UPDATE SET time_ms = max(time_ms, ?3), is_swept = 0",
        (job, uid, time_ms),
    )


def _add_runs(sql: sqlite3.Connection, group: RunGroup) -> None:
    runs, restore_ms = list(map(_decode_run, group.records)), group.source.restore_ms
    source = group.source.shard, restore_ms, int(group.source.is_imported)
    swept = f"SELECT job, uid, time_ms FROM gone WHERE +is_swept = {SWEPT} AND job"  # noqa: S608
    deleted = _among(sql, swept, [run.job for run in runs])
    gone = {(job, uid) for job, uid, time_ms in deleted if time_ms >= restore_ms}
    names = [run.name for run in runs]
    repeated = {name for (name,) in _among(sql, "SELECT name FROM runs WHERE name", names)}
    repeated.update(name for name, count in Counter(names).items() if count > 1)
    rows: list[tuple[Any, ...]] = []
    sizes: dict[str, int] = defaultdict(int)
    columns_of = cache(_columns)  # Runs that share a stage are far apart when sorted by name.
    owners_ms = group.owners_ms or [0] * len(runs)
    for run, owner_ms, record in zip(runs, owners_ms, group.records, strict=True):
        if gone and (run.job, run.uid) in gone:
            continue
        namespace = run.job.partition("/")[0]
        columns = columns_of(bytes(run.origin), bytes(run.stage))
        blob = bytearray(record)  # For `bytes`, sqlite3 first looks for an adapter.
        rows.append((namespace, run.job, run.uid, run.name, *columns, *source, owner_ms, blob))
        sizes[namespace] += len(record)
    rows.sort(key=itemgetter(3))  # By name, neighbours share the pages of most indexes.
    _insert_runs(sql, list(chain.from_iterable(rows)))
    sql.executemany(
        "INSERT INTO usage VALUES ('runs', ?, ?, 0) "
        "ON CONFLICT (kind, namespace) DO UPDATE SET bytes = bytes + excluded.bytes",
        sizes.items(),
    )
    sql.executemany(_DROP_REPEATS, zip(repeated))


def _insert_runs(sql: sqlite3.Connection, values: list[object]) -> None:
    """Inserts many rows with each statement, because a statement opens every index again."""
    row, step = f"({','.join('?' * _RUN_COLUMNS)})", _PARAMETERS_MAX // _RUN_COLUMNS * _RUN_COLUMNS
    for start in range(0, len(values), step):
        part = values[start : start + step]
        rows = ",".join([row] * (len(part) // _RUN_COLUMNS))
        sql.execute(f"INSERT INTO runs VALUES {rows}", part)  # noqa: S608 - only placeholders


# A later end of a run replaces an earlier one, unless a restore lies between them. Of two rows for
# the same end, the last from an entry wins, or else the first from memory, which has lost least.
# A row imported after a later restore does not show what lay between the ends. The spans do, unless
# the node missed that time, so the later record must also continue the earlier one.
_DROP_REPEATS = """
DELETE FROM runs WHERE name = ? AND EXISTS (
    SELECT 1 FROM runs AS other
    WHERE other.name = runs.name AND other.create_index = runs.create_index AND CASE
        WHEN other.end_index != runs.end_index
            THEN other.end_index > runs.end_index
                AND (other.restore_ms <= runs.end_ms OR other.restore_ms > other.end_ms
                AND continues(other.record, runs.record) AND NOT EXISTS (
                    SELECT 1 FROM spans WHERE from_ms > runs.end_ms AND from_ms <= other.end_ms
                    AND from_index = 0 AND shard = other.shard))
        WHEN other.is_imported THEN runs.is_imported AND other.rowid < runs.rowid
        ELSE runs.is_imported OR other.rowid > runs.rowid
    END
)
"""


def _columns(encoded_origin: bytes, encoded_stage: bytes) -> tuple[object, ...]:
    origin, stage = _decode_origin(encoded_origin), _decode_stage(encoded_stage)
    return (
        origin.create_time_ms,
        origin.create_index,
        period.nominal_time_ms if (period := origin.period) else None,
        origin.key,
        int(origin.child is not None),
        stage.end_time_ms,
        stage.end_index,
        stage.state.value,
        duration_ms(origin, stage),
    )


def duration_ms(origin: Origin, stage: RunProgress) -> int | None:
    """How long an ended run's work took; None if that says nothing about its job."""
    if stage.state is RunState.CANCELLED or origin.only or stage.end_time_ms is None:
        return None
    if stage.family is not None:
        return stage.end_time_ms - start_ms if (start_ms := stage.family.start_time_ms) else None
    last = stage.attempts[-1] if stage.attempts else None
    return None if last is None else last.end_time_ms - last.start_time_ms


def _among(sql: sqlite3.Connection, query: str, values: list[str]) -> list[Any]:
    rows = []
    for start in range(0, len(values), _PARAMETERS_MAX):
        part = values[start : start + _PARAMETERS_MAX]
        rows += sql.execute(f"{query} IN ({','.join('?' * len(part))})", part).fetchall()
    return rows


def _add_definition(sql: sqlite3.Connection, new: Definition) -> None:
    job, restore_ms = decode_job(new.record), new.source.restore_ms
    _insert_definition(sql, job, new)
    if new.source.is_imported and new.time_ms < restore_ms:
        # The version was in force after a restore. If it had been replaced, that was undone.
        undone = "SELECT 1 FROM definitions WHERE job = ? AND version = ? AND replaced_ms < ?"
        if sql.execute(undone, (job.name, job.version, restore_ms)).fetchone():
            _insert_definition(sql, job, replace(new, time_ms=restore_ms, action=RESTORE))


def _insert_definition(sql: sqlite3.Connection, job: Job, new: Definition) -> None:
    key = job.name, new.time_ms, job.version
    if not new.source.is_imported:
        sql.execute("DELETE FROM definitions WHERE (job, time_ms, version) = (?, ?, ?)", key)
    identity = namespace_of(job.name), job.name, job.uid, job.version, job.create_time_ms
    change = new.time_ms, new.principal, new.action, job.deleted
    inserted = sql.execute(
        "INSERT OR IGNORE INTO definitions VALUES (?,?,?,?,?,?,NULL,?,?,?,?,?,?,?,?)",
        (*identity, *change, *astuple(new.source), new.owner_ms, new.record),
    )
    if not inserted.rowcount:
        return
    if job.deleted:
        sql.execute(_REPLACE, (new.time_ms, inserted.lastrowid))
        mark_gone(sql, job.name, job.uid, new.time_ms)
    for (row, uid, _), (_, next_uid, next_ms) in pairwise(sql.execute(_NEIGHBOURS, key).fetchall()):
        if sql.execute(_REPLACE, (next_ms, row)).rowcount and uid != next_uid:
            mark_gone(sql, job.name, uid, next_ms)


_REPLACE = """
UPDATE definitions SET replaced_ms = ?1 WHERE rowid = ?2 AND (replaced_ms ISNULL OR NOT is_deleted)
"""
# A definition, between the one before it and the one after it.
_NEIGHBOURS = """
SELECT * FROM (
    SELECT rowid, uid, time_ms FROM definitions WHERE job = ?1 AND (time_ms, version) < (?2, ?3)
    ORDER BY time_ms DESC, version DESC LIMIT 1
) UNION ALL SELECT * FROM (
    SELECT rowid, uid, time_ms FROM definitions WHERE job = ?1 AND (time_ms, version) >= (?2, ?3)
    ORDER BY time_ms, version LIMIT 2
)
"""
