"""Removes what was deleted, offboarded or is beyond the limits, in short transactions."""

import sqlite3

from tocsin_node.archive import reading
from tocsin_node.archive.database import KEPT, LOCK_WAIT_S, UNDECIDED, Database
from tocsin_node.archive.records import Contents, Floor
from tocsin_node.archive.writing import mark_gone, raise_floor
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.removed import Removed

STEP_ROWS = 6_000  # as many as a batch of the feed can have, since the two take turns
STEP_BYTES = 8 * 1024**2  # Erasing them takes as much space again in the write-ahead log.
EVICTED_SHARE = 0.02  # of the largest namespace, before the sizes are compared again
# Current definitions cannot be evicted. History keeps this share of the size even if they fill it.
HISTORY_SHARE = 0.1
_AGES_FROM = {"runs": "end_ms", "definitions": "replaced_ms"}


def leave_other_cluster(database: Database, incarnation: str) -> None:
    """Sets aside another cluster's file. Only for a cluster that has never been restored."""
    held = reading.held_spans(database)
    if any(span.shard == HOME and span.incarnation != incarnation for span in held):
        database.set_aside()


def survey(database: Database, oldest_ms: int, size_bytes: int) -> tuple[Contents, bool]:
    """The contents, and whether a deleted job is undecided or `trim` has work. Only reads."""
    expired = (f"SELECT 1 FROM {t} WHERE {c} <= ? LIMIT 1" for t, c in _AGES_FROM.items())  # noqa: S608
    return reading.contents(database), bool(
        database.value("SELECT 1 FROM gone WHERE is_swept = ? LIMIT 1", UNDECIDED)
        or any(database.value(query, oldest_ms) for query in expired)
        or _is_over(database, size_bytes)
        or database.value("PRAGMA freelist_count") >= STEP_ROWS
    )


def trim(database: Database, oldest_ms: int, size_bytes: int) -> bool:
    """Does one step, and returns whether another is needed."""
    with database.transaction() as sql:
        if _expire(sql, oldest_ms):
            return True
        left = STEP_ROWS
        while _is_over(database, size_bytes) and (count := _evict(sql)):
            if (left := left - count) <= 0:
                return True
    if database.value("PRAGMA freelist_count") < STEP_ROWS:
        return False
    with database.writing() as sql:
        sql.executescript(f"PRAGMA incremental_vacuum({STEP_ROWS})")
    return True


def _is_over(database: Database, size_bytes: int) -> bool:
    return database.size_bytes() > size_bytes and bool(
        database.value("SELECT total(bytes) > ? FROM usage", size_bytes * HISTORY_SHARE)
    )


def compact(database: Database) -> None:
    """Frees unused pages, and empties the write-ahead log, which still holds removed records."""
    with database.writing() as sql:
        sql.executescript(f"PRAGMA incremental_vacuum({STEP_ROWS})")
        # Writers wait while the checkpoint waits for a reader, so it gives up soon.
        sql.execute("PRAGMA busy_timeout = 100")
        try:
            database.value("PRAGMA wal_checkpoint(TRUNCATE)")
        finally:
            sql.execute(f"PRAGMA busy_timeout = {LOCK_WAIT_S * 1_000:.0f}")


def gone_jobs(database: Database, status: int, after: Removed) -> list[Removed]:
    """The next deleted jobs that have a value of `is_swept`."""
    rows = database.sql.execute(
        "SELECT job, uid, time_ms FROM gone INDEXED BY gone_by_time WHERE is_swept = ? "
        "AND (time_ms, job, uid) > (?, ?, ?) ORDER BY time_ms, job, uid LIMIT ?",
        (status, after.time_ms, after.name, after.uid, STEP_ROWS),
    )
    return [Removed(*row) for row in rows]


def lifetimes(database: Database, jobs: list[Removed]) -> list[tuple[int, int]]:
    """When each job was created, and last changed or deleted. Zeros if it has no definition."""
    query = (
        "SELECT ifnull(min(create_ms), 0), ifnull(max(time_ms), 0) FROM definitions "
        "WHERE job = ? AND uid = ?"
    )
    return [database.sql.execute(query, (job.name, job.uid)).fetchone() for job in jobs]


def reopen(database: Database, jobs: list[Removed]) -> None:
    """Makes deleted jobs undecided again."""
    with database.transaction() as sql:
        for job in jobs:
            mark_gone(sql, job.name, job.uid, job.time_ms)


def keep(database: Database, jobs: list[Removed]) -> None:
    with database.transaction() as sql:
        sql.executemany(
            "INSERT INTO gone VALUES (?, ?, ?, ?4) "
            "ON CONFLICT (job, uid) DO UPDATE SET is_swept = ?4 WHERE is_swept != ?4",
            ((job.name, job.uid, job.time_ms, KEPT) for job in jobs),
        )


def sweep(database: Database, jobs: list[Removed]) -> list[Removed]:
    """Removes some runs of deleted jobs, and returns the jobs that may have more."""
    left = STEP_ROWS
    with database.transaction() as sql:
        for at, job in enumerate(jobs):
            own = "job = ? AND uid = ? AND restore_ms <= ?"
            key = job.name, job.uid, job.time_ms
            left -= _delete(sql, "runs", own, key)[0]
            if left <= 0:
                return jobs[at:]
            sql.execute("UPDATE gone SET is_swept = 1 WHERE (job, uid, time_ms) = (?, ?, ?)", key)
    return []


def _expire(sql: sqlite3.Connection, oldest_ms: int) -> bool:
    for table, column in _AGES_FROM.items():
        if _delete(sql, table, f"{column} <= ?", (oldest_ms,))[0]:
            for each in _AGES_FROM:
                raise_floor(sql, Floor(each, "", oldest_ms))
            sql.execute("DELETE FROM gone WHERE is_swept = 1 AND time_ms <= ?", (oldest_ms,))
            sql.execute("DELETE FROM usage WHERE bytes = 0 AND floor_ms < ?", (oldest_ms,))
            sql.execute(
                "DELETE FROM spans WHERE to_ms <= ? "
                "AND rowid NOT IN (SELECT max(rowid) FROM spans GROUP BY shard)",
                (oldest_ms,),
            )
            return True
    return False


def _evict(sql: sqlite3.Connection) -> int:
    """Removes the oldest runs, or replaced definitions, of the namespace that has the most."""
    largest = "SELECT kind, namespace, max(bytes) FROM usage"
    table, namespace, held_bytes = sql.execute(largest).fetchone()
    if not held_bytes:
        return 0
    oldest = "namespace = ? AND time NOTNULL ORDER BY time"
    work, last_ms = _delete(sql, table, oldest, (namespace,), held_bytes * EVICTED_SHARE)
    if work:
        raise_floor(sql, Floor(table, namespace, last_ms))
    return work


def _delete(
    sql: sqlite3.Connection,
    table: str,
    where: str,
    values: tuple[object, ...],
    most_bytes: float = STEP_BYTES,
) -> tuple[int, int]:
    """Deletes up to a step's rows. Returns the work, of `STEP_ROWS`, and the last row's time."""
    found = sql.execute(
        f"SELECT rowid, {_AGES_FROM[table]} AS time, length(record) FROM {table} "  # noqa: S608
        f"WHERE {where} LIMIT {STEP_ROWS}",
        values,
    )
    rows, size, last_ms = [], 0, 0
    while size < min(most_bytes, STEP_BYTES) and (row := found.fetchone()):
        rows.append(row[:1])
        last_ms, size = row[1], size + row[2]
    found.close()
    sql.executemany(f"DELETE FROM {table} WHERE rowid = ?", rows)  # noqa: S608
    return max(len(rows), size * STEP_ROWS // STEP_BYTES), last_ms


def current_jobs(database: Database, after: str) -> list[tuple[str, int, int, int]]:
    """The name, uid, shard and time of the next definitions that the file regards as current."""
    return database.sql.execute(
        "SELECT job, uid, shard, time_ms FROM definitions "
        "WHERE job > ? AND replaced_ms ISNULL ORDER BY job LIMIT ?",
        (after, STEP_ROWS),
    ).fetchall()


def end_jobs(database: Database, jobs: list[tuple[str, int]], time_ms: int) -> None:
    """Ends jobs that no longer existed at `time_ms`, and whose deletion is not in the file."""
    with database.transaction() as sql:
        for job, uid in jobs:
            sql.execute(
                "UPDATE definitions SET replaced_ms = max(time_ms, ?) "
                "WHERE job = ? AND uid = ? AND replaced_ms ISNULL",
                (time_ms, job, uid),
            )
            mark_gone(sql, job, uid, time_ms)


def offboard(database: Database, namespace: str, time_ms: int, skew_ms: int) -> bool:
    """Removes the definitions of jobs that were created by then. True if more may be left.

    If one of those jobs still existed, the policy may have been removed by mistake, so all stay.
    A floor at that time or later may come from a peer that has removed them with their deletions.
    An end that `end_jobs` estimated then proves nothing, and only a later version does.
    """
    old = "SELECT rowid FROM definitions WHERE job > ? AND job < ? AND create_ms <= ?"
    bounds = f"{namespace}/", f"{namespace}0", time_ms  # "0" is the character after "/"
    with database.transaction() as sql:
        floor = "SELECT floor_ms FROM usage WHERE kind = 'definitions' AND namespace = ?"
        column = "time_ms" if (database.value(floor, namespace) or 0) >= time_ms else "replaced_ms"
        kept = f"{old} AND (replaced_ms ISNULL OR {column} > ?) LIMIT 1"
        if database.value(kept, *bounds, time_ms + skew_ms):
            return False
        return _purge(sql, old, bounds, Floor("definitions", namespace, time_ms))


def erase(database: Database, erasure: Removed) -> bool:
    """Removes the definitions of a namespace's earlier jobs. True if more may be left.

    One that the file regards as current stays until `end_jobs` has noted that its job is gone.
    """
    old = "SELECT rowid FROM definitions WHERE job > ? AND job < ? AND uid < ?"
    namespace = erasure.name.removesuffix("/")
    bounds = erasure.name, f"{namespace}0", erasure.uid
    floor = Floor("definitions", namespace, erasure.time_ms)
    with database.transaction() as sql:
        return _purge(sql, f"{old} AND +replaced_ms NOTNULL", bounds, floor)


def _purge(sql: sqlite3.Connection, rows: str, values: tuple[str, str, int], floor: Floor) -> bool:
    step = f"DELETE FROM definitions WHERE rowid IN ({rows} LIMIT {STEP_ROWS})"  # noqa: S608
    if count := sql.execute(step, values).rowcount:
        raise_floor(sql, floor)
    return count == STEP_ROWS
