"""The system that a drill's handlers write to: a SQLite file with fences and idempotency keys.

The checker reads effects here instead of trusting the cluster. A write carries its fencing token,
and is rejected if the resource has seen a newer one. An effect is stored together with its
idempotency key, so a second attempt finds it done.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tocsin._platform.clock import boottime_ns
from tocsin_node.verify.history import Effect, Execution, Write

SCHEMA = """
CREATE TABLE IF NOT EXISTS executions (
    id INTEGER PRIMARY KEY, run TEXT, job TEXT, attempt INTEGER, token INTEGER, key TEXT,
    worker TEXT, pid INTEGER, start_ms INTEGER, end_ms INTEGER);
CREATE TABLE IF NOT EXISTS effects (key TEXT PRIMARY KEY, run TEXT, token INTEGER);
CREATE TABLE IF NOT EXISTS fences (resource TEXT PRIMARY KEY, token INTEGER);
CREATE TABLE IF NOT EXISTS writes (
    id INTEGER PRIMARY KEY, resource TEXT, run TEXT, token INTEGER, accepted INTEGER);
CREATE TABLE IF NOT EXISTS postings (id INTEGER PRIMARY KEY, account TEXT, number INTEGER);
"""


def boottime_ms() -> int:
    """This machine's monotonic CLOCK_BOOTTIME, in milliseconds."""
    return boottime_ns() // 1_000_000


class Target:
    """A connection to the target, for use by one thread."""

    def __init__(self, file: Path) -> None:
        self._db = sqlite3.connect(file, timeout=60, isolation_level=None)
        # The file need only survive processes: the machine is not switched off in a drill.
        self._db.execute("PRAGMA journal_mode=WAL")
        self._db.execute("PRAGMA synchronous=OFF")
        self._db.executescript(SCHEMA)

    def close(self) -> None:
        self._db.close()

    def begin(self, *, run: str, attempt: int, token: int, key: str, worker: str) -> int:
        """Records the start of an execution, and returns its row id."""
        job = run.rpartition("/")[0]
        noted = self._db.execute(
            "INSERT INTO executions (run, job, attempt, token, key, worker, pid, start_ms)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            (run, job, attempt, token, key, worker, os.getpid(), boottime_ms()),
        )
        assert noted.lastrowid is not None, "an insert has a row"
        return noted.lastrowid

    def end(self, noted: int) -> None:
        """Records the end of an execution."""
        self._db.execute("UPDATE executions SET end_ms = ? WHERE id = ?", (boottime_ms(), noted))

    def write(self, resource: str, *, run: str, token: int) -> bool:
        """Writes under a token; False if the target has seen a newer one."""
        with self._transaction():
            return self._fenced(resource, run=run, token=token)

    def post(self, account: str, number: int, *, key: str, run: str, token: int) -> bool:
        """Appends to an account, once for each key. False if the account has seen a newer token."""
        with self._transaction():
            accepted = self._fenced(account, run=run, token=token)
            if accepted and self.effect(key, run=run, token=token):
                self._db.execute("INSERT INTO postings VALUES (NULL, ?, ?)", (account, number))
            return accepted

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._db.execute("BEGIN IMMEDIATE")
        try:
            yield
        except BaseException:
            self._db.execute("ROLLBACK")
            raise
        self._db.execute("COMMIT")

    def _fenced(self, resource: str, *, run: str, token: int) -> bool:
        changed = self._db.execute(
            "INSERT INTO fences VALUES (?, ?) ON CONFLICT (resource)"
            " DO UPDATE SET token = excluded.token WHERE token <= excluded.token",
            (resource, token),
        )
        accepted = changed.rowcount == 1
        self._db.execute(
            "INSERT INTO writes (resource, run, token, accepted) VALUES (?, ?, ?, ?)",
            (resource, run, token, accepted),
        )
        return accepted

    def effect(self, key: str, *, run: str, token: int) -> bool:
        """Records an effect under its key. Returns False if the key already has one."""
        done = self._db.execute(
            "INSERT INTO effects VALUES (?, ?, ?) ON CONFLICT DO NOTHING", (key, run, token)
        )
        return done.rowcount == 1

    # Queries for the checker and the scenarios.

    def executions(self, *, since_ms: int = 0) -> list[Execution]:
        """The executions that began at or after `since_ms` (CLOCK_BOOTTIME)."""
        rows = self._db.execute(
            "SELECT run, job, attempt, token, key, worker, start_ms, end_ms FROM executions"
            " WHERE start_ms >= ? ORDER BY id",
            (since_ms,),
        )
        return [Execution(*row) for row in rows]

    def writes(self) -> list[Write]:
        rows = self._db.execute("SELECT resource, run, token, accepted FROM writes ORDER BY id")
        return [Write(resource, run, token, bool(ok)) for resource, run, token, ok in rows]

    def effects(self) -> list[Effect]:
        return [Effect(*row) for row in self._db.execute("SELECT key, run, token FROM effects")]

    def postings(self) -> list[tuple[str, int]]:
        """The account and number of each posting, in the order in which they were written."""
        return self._db.execute("SELECT account, number FROM postings ORDER BY id").fetchall()
