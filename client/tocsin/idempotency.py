"""Makes a database change happen once, however many attempts a run takes.

The idempotency key is stored in the same transaction as the change, so both commit or neither does.
Concurrent attempts wait for each other on the key. This covers only changes in that database: a
rollback cannot recall an email.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, Protocol

from tocsin._sql import Database

__all__ = ["Transactional", "create_table", "once"]

TABLE = "tocsin_once"
KEY_LENGTH_MAX = 512
_IN_FAILED_TRANSACTION = "25P02"  # PostgreSQL's SQLSTATE


class Transactional(Protocol):
    """A synchronous DB-API 2 connection with transactions."""

    def cursor(self) -> Any:
        """Returns a new cursor."""
        ...

    def commit(self) -> None:
        """Commits the transaction."""
        ...

    def rollback(self) -> None:
        """Rolls back the transaction."""
        ...


def create_table(connection: Transactional, *, table: str = TABLE) -> None:
    """Creates the table of keys if it does not exist, and commits.

    Tocsin never deletes its rows. Use the `done_time` column to delete those older than your jobs'
    longest retries and pauses.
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
    """Opens a transaction, and yields True unless a committed one has already used `key`.

    It commits the whole transaction at the end of the block, or rolls it back if the block raises.
    The database must support `ON CONFLICT DO NOTHING`, as PostgreSQL and SQLite do.

    Args:
        connection: A connection that is not in autocommit mode. Call `create_table` first.
        key: Usually `ctx.idempotency_key`, with a suffix if the run makes several changes. 1 to 512
            characters.

    Raises:
        ValueError: The connection is in autocommit mode, or the key is empty or too long.
        TypeError: The connection is async.
        RuntimeError: The transaction failed or was rolled back inside the block.

    Example:
        >>> db = sqlite3.connect(":memory:")
        >>> create_table(db)
        >>> def charge(ctx: Context) -> str:
        ...     with once(db, ctx.idempotency_key) as first:
        ...         return "charged" if first else "already charged"
        >>> [run_handler(charge, attempt=n).result for n in (1, 2)]
        ['charged', 'already charged']
        >>> db.close()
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
