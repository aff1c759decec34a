"""Guards that stop an older attempt from overwriting the work of a newer one.

The target stores the highest fencing token that has written to it, and the write itself compares
tokens, so there is no gap between check and write. A guard raises `LeaseLost` if a newer attempt or
a later run has written first, which ends the handler quietly.

Equal tokens pass, because one attempt can write many times. Overlapping runs can share a token, so
use the job's overlap policy or a limit to keep them apart. See docs/guide/fencing.md.
"""

import contextlib
import os
import secrets
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Protocol, TypeVar

from tocsin._platform import files
from tocsin._sql import Database, Parameters, check_name, row_count
from tocsin.context import Context
from tocsin.errors import LeaseLost

__all__ = [
    "ATTEMPT_HEADER",
    "FENCING_TOKEN_HEADER",
    "IDEMPOTENCY_KEY_HEADER",
    "NOMINAL_TIME_HEADER",
    "RUN_HEADER",
    "TRACEPARENT_HEADER",
    "Connection",
    "SqlFence",
    "fenced",
    "http_headers",
    "require_row",
    "write_file",
]

FENCING_TOKEN_HEADER = "Tocsin-Fencing-Token"  # noqa: S105 - a header name, not a secret
IDEMPOTENCY_KEY_HEADER = "Idempotency-Key"
RUN_HEADER = "Tocsin-Run"
ATTEMPT_HEADER = "Tocsin-Attempt"
NOMINAL_TIME_HEADER = "Tocsin-Nominal-Time"
TRACEPARENT_HEADER = "traceparent"

_S = TypeVar("_S")


# -- SQL -------------------------------------------------------------------------------------------


class Connection(Protocol):
    """A synchronous DB-API 2 connection."""

    def cursor(self) -> Any:
        """Returns a new cursor."""
        ...


class SqlFence:
    """Guards a table whose rows store the highest token that wrote them, in a BIGINT column.

    It runs statements in the caller's transaction, and never commits.

    Args:
        table, fence: The names of the table and its token column. Never take them from user input.
        paramstyle: The driver's DB-API `paramstyle`. Default: detected from the connection.

    Example:
        >>> db = sqlite3.connect(":memory:")
        >>> _ = db.execute("CREATE TABLE report (id INTEGER PRIMARY KEY, body TEXT, fence BIGINT)")
        >>> fence = SqlFence("report")
        >>> fence.upsert(db, 9, key={"id": 1}, set={"body": "new"})
        >>> try:
        ...     fence.update(db, 8, where={"id": 1}, set={"body": "old"})
        ... except LeaseLost as error:
        ...     print(error)
        token 8 is stale: a newer attempt has written report
        >>> db.close()
    """

    def __init__(self, table: str, fence: str = "fence", *, paramstyle: str | None = None) -> None:
        self._table = check_name(table)
        self._fence = check_name(fence)
        self._paramstyle = paramstyle

    def update(
        self,
        connection: Connection,
        token: int,
        *,
        where: Mapping[str, object],
        set: Mapping[str, object],
    ) -> int:
        """Updates the matching rows unless a higher token has written them. Returns their count.

            UPDATE table SET ..., fence = :token WHERE ... AND fence <= :token

        Raises:
            LeaseLost: A matching row has a higher token. Roll back, because other rows may have
                been updated.
            LookupError: No row matches.
            TypeError: The connection is async.
        """
        database = Database(connection, self._paramstyle)
        table = database.quote(self._table)
        parameters = database.parameters()
        changes = ", ".join(
            f"{database.quote(name)} = {parameters.add(value)}"
            for name, value in (*set.items(), (self._fence, token))
        )
        allowed = self._condition(database, parameters, where, "<=", token)
        changed = database.change(f"UPDATE {table} SET {changes} WHERE {allowed}", parameters)  # noqa: S608 - names were checked, values are parameters
        parameters = database.parameters()
        newer = self._condition(database, parameters, where, ">", token)
        if database.exists(f"SELECT DISTINCT 1 FROM {table} WHERE {newer}", parameters):  # noqa: S608 - as above
            raise _lost(token, self._table)
        if database.is_mysql:
            # Its count leaves out rows that already had these values. Those still match `where`.
            parameters = database.parameters()
            own = self._condition(database, parameters, where, "=", token)
            query = f"SELECT COUNT(*) FROM {table} WHERE {own}"  # noqa: S608 - as above
            changed = max(changed, database.count(query, parameters))
        if changed == 0:
            raise LookupError(f"no row of {self._table} with {dict(where)!r}")
        return changed

    def upsert(
        self,
        connection: Connection,
        token: int,
        *,
        key: Mapping[str, object],
        set: Mapping[str, object],
    ) -> None:
        """Inserts or updates the row with a unique key, unless a higher token has written it.

        The database must support `ON CONFLICT`, as PostgreSQL and SQLite do.

        Raises:
            LeaseLost: The row has a higher token.
            TypeError: The connection is async.
        """
        database = Database(connection, self._paramstyle)
        quote, parameters = database.quote, database.parameters()
        table, fence = quote(self._table), quote(self._fence)
        row = {**key, **set, self._fence: token}
        values = [parameters.add(value) for value in row.values()]
        changes = [f"{name} = excluded.{name}" for name in (*map(quote, set), fence)]
        statement = (
            f"INSERT INTO {table} ({', '.join(map(quote, row))}) VALUES ({', '.join(values)}) "  # noqa: S608 - as above
            f"ON CONFLICT ({', '.join(map(quote, key))}) "
            f"DO UPDATE SET {', '.join(changes)} "
            f"WHERE COALESCE({table}.{fence}, 0) <= excluded.{fence}"
        )
        if database.change(statement, parameters) == 0:
            raise _lost(token, self._table)

    def _condition(
        self,
        database: Database,
        parameters: Parameters,
        where: Mapping[str, object],
        operator: str,
        token: int,
    ) -> str:
        terms = [
            database.column(self._table, name)
            + (" IS NULL" if value is None else f" = {parameters.add(value)}")
            for name, value in where.items()
        ]
        fence = database.column(self._table, self._fence)
        return " AND ".join([*terms, f"COALESCE({fence}, 0) {operator} {parameters.add(token)}"])


def fenced(statement: _S, column: Any, token: int) -> _S:
    """Restricts an SQLAlchemy UPDATE or DELETE to rows whose token is not above `token`.

    An update also stores `token` in `column`. Pass the statement's result to `require_row`.

    Example:
        >>> def save(ctx: Context, connection, table, body: str) -> None:
        ...     row = table.update().where(table.c.id == 7).values(body=body)
        ...     result = connection.execute(fenced(row, table.c.fence, ctx.fencing_token))
        ...     require_row(result, ctx.fencing_token)
    """
    changed: Any = statement
    changed = changed.where((column <= token) | column.is_(None))
    if getattr(changed, "is_update", False):
        changed = changed.values({column: token})
    result: _S = changed
    return result


def require_row(result: Any, token: int) -> None:
    """Checks that a guarded statement changed a row. Takes an SQLAlchemy result or a cursor.

    Raises:
        LeaseLost: No row changed: either a newer attempt has written it, or it does not exist.
        RuntimeError: The driver does not report a row count.
    """
    if row_count(result) == 0:
        raise _lost(token, "the row")


# -- files -----------------------------------------------------------------------------------------


def write_file(path: str | Path, data: bytes, *, token: int) -> None:
    """Replaces a file atomically, unless a higher token has written it.

    The highest token is stored in `<path>.fence`, which is locked during the write. Every writer
    must use this function. Use a local file system, because network locks give weaker guarantees.

    Raises:
        LeaseLost: A higher token has written the file. It is unchanged.

    Example:
        >>> write_file("report.csv", b"new", token=9)
        >>> try:
        ...     write_file("report.csv", b"old", token=8)
        ... except LeaseLost as error:
        ...     print(error)
        token 8 is stale: a newer attempt has written report.csv
    """
    target = Path(path)
    with _locked(target.with_name(f"{target.name}.fence")) as fence:
        seen = int(os.pread(fence, 32, 0) or b"0")
        if token < seen:
            raise _lost(token, str(target))
        if token > seen:
            # Record the token first, so that lower tokens are rejected even if this write fails.
            os.pwrite(fence, b"%020d\n" % token, 0)
            files.sync(fence)
            if seen == 0:
                files.sync_folder(target.parent)
        _replace(target, data)
        files.sync_folder(target.parent)


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
    try:
        files.lock(descriptor)
        yield descriptor
    finally:
        os.close(descriptor)


def _replace(target: Path, data: bytes) -> None:
    """Replaces a file atomically, by writing a temporary file beside it and renaming that."""
    name = target.with_name(f".{target.name}.{secrets.token_hex(4)}")
    mode = target.stat().st_mode & 0o7777 if target.exists() else None
    # A new file gets its mode from the umask.
    descriptor = os.open(
        name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666 if mode is None else 0o600
    )
    try:
        with os.fdopen(descriptor, "wb") as file:
            if mode is not None:
                os.fchmod(descriptor, mode)
            file.write(data)
            file.flush()
            files.sync(descriptor)
        os.replace(name, target)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)
        raise


# -- HTTP ------------------------------------------------------------------------------------------


def http_headers(context: Context) -> dict[str, str]:
    """Returns HTTP headers that identify the attempt, so that a service can reject older ones.

    They include `traceparent` only if the trigger or the worker is traced.

    Example:
        >>> headers = run_handler(http_headers, fencing_token=42).result
        >>> headers["Tocsin-Fencing-Token"], headers["Idempotency-Key"]
        ('42', 'default/test/manual-1#1')
    """
    headers = {
        FENCING_TOKEN_HEADER: str(context.fencing_token),
        IDEMPOTENCY_KEY_HEADER: context.idempotency_key,
        RUN_HEADER: context.run,
        ATTEMPT_HEADER: str(context.attempt),
    }
    # An invented parent would override the receiver's own sampling decision.
    if context.span_traceparent or context.trigger_traceparent:
        headers[TRACEPARENT_HEADER] = context.traceparent
    if context.nominal_time is not None:
        headers[NOMINAL_TIME_HEADER] = _shown(context.nominal_time)
    if context.tracestate:
        headers["tracestate"] = context.tracestate
    return headers


def _shown(time: datetime) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ")


def _lost(token: int, what: str) -> LeaseLost:
    return LeaseLost(f"token {token} is stale: a newer attempt has written {what}")
