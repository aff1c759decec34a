"""Effects in a database that happen once, however many attempts a run takes.

    with once(connection, ctx.idempotency_key) as first:
        if first:
            connection.execute("UPDATE account SET balance = balance - 10 WHERE id = 7")

The key is stored in the transaction of the effect, so either both are there or neither. Two
attempts at one time wait for each other at the key. It is for effects in this database alone: what
a mail server has sent, no transaction takes back.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Protocol

from tocsin._sql import Database

__all__ = ["Transactional", "create_table", "once"]

TABLE = "tocsin_once"
KEY_LENGTH_MAX = 512
_IN_FAILED_TRANSACTION = "25P02"  # PostgreSQL's SQLSTATE


class Transactional(Protocol):
    """A DB-API 2 connection, as far as it is needed here."""

    def cursor(self) -> Any: ...

    def commit(self) -> None: ...

    def rollback(self) -> None: ...


def create_table(connection: Transactional, *, table: str = TABLE) -> None:
    """Makes the table of the keys, unless it is there, and commits.

    Rows are never removed by Tocsin; `done_time` lets you remove those that no attempt can ask for
    any more, that is, older than your jobs' retries and pauses can take.
    """
    database = Database(connection)
    statement = (
        f"CREATE TABLE IF NOT EXISTS {database.quote(table)} ("
        f"key VARCHAR({KEY_LENGTH_MAX}) PRIMARY KEY, "
        "done_time TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP)"
    )
    if database.is_postgres:
        # IF NOT EXISTS fails when another session creates the table at the same time. Handling
        # that on the server keeps the rest of the caller's transaction.
        statement = (
            f"DO $$ BEGIN {statement}; EXCEPTION WHEN unique_violation OR duplicate_table "
            f"OR duplicate_object THEN {statement}; END $$"
        )
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(statement)
    connection.commit()


@contextlib.contextmanager
def once(
    connection: Transactional, key: str, *, table: str = TABLE, paramstyle: str | None = None
) -> Iterator[bool]:
    """A transaction that says whether the effect is still to be made.

    Commits at the end of the block, rolls back if it raises: what else the transaction holds goes
    the same way. For PostgreSQL and SQLite, or what knows ON CONFLICT DO NOTHING as they do.

    Args:
        connection: not in autocommit mode; the table was made with `create_table`.
        key: such as `ctx.idempotency_key`, or that and a part of the work: f"{key}/{account}".

    Raises:
        ValueError: the connection commits each statement by itself, or the key is too long.
        TypeError: the connection is async.
        RuntimeError: the transaction failed or was rolled back inside the block.
    """
    if not 1 <= len(key) <= KEY_LENGTH_MAX:
        raise ValueError(f"the key has {len(key)} characters, expected 1 to {KEY_LENGTH_MAX}")
    database = Database(connection, paramstyle)
    if database.autocommits():
        raise ValueError(
            "the connection is in autocommit mode, so the key and the effect cannot be committed "
            "atomically: turn autocommit off"
        )
    parameters = database.parameters()
    name, value = database.quote(table), parameters.add(key)
    insert = f"INSERT INTO {name} (key) VALUES ({value}) ON CONFLICT (key) DO NOTHING"  # noqa: S608 - the name was checked
    select = f"SELECT 1 FROM {name} WHERE key = {value}"  # noqa: S608 - as above
    try:
        first = database.change(insert, parameters) == 1
        yield first
        # Committing a failed transaction rolls it back without an error, so check it first.
        try:
            stored = database.exists(select, parameters)
        except Exception as error:
            if _IN_FAILED_TRANSACTION not in (
                getattr(error, n, "") for n in ("sqlstate", "pgcode")
            ):
                raise
            raise RuntimeError(
                "a statement failed inside once(), so nothing was committed: use a savepoint "
                "around statements whose errors you catch"
            ) from error
        if first and not stored:
            raise RuntimeError("the transaction was rolled back inside once()")
        connection.commit()
    except BaseException:
        connection.rollback()
        raise
