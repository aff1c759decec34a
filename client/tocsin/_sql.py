"""Hides the differences between DB-API drivers from the fencing and idempotency helpers."""

import contextlib
import inspect
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*")
_POSTGRES_DRIVERS = frozenset({"pg8000", "pgdb", "psycopg", "psycopg2"})
_MYSQL_DRIVERS = frozenset({"MySQLdb", "mariadb", "mysql.connector", "pymysql"})
# Key words that are valid expressions, so a database would not report the mistake.
_VALUE_WORD = re.compile(
    r"(session_|system_)?user|current_\w+|localtime(stamp)?|true|false|null", re.IGNORECASE
)


class Database:
    """A blocking DB-API connection. Raises TypeError for an async one."""

    def __init__(self, connection: Any, paramstyle: str | None = None) -> None:
        methods = (getattr(connection, name, None) for name in ("commit", "execute"))
        if any(map(inspect.iscoroutinefunction, methods)):
            raise TypeError(
                "async connections are not supported: use a blocking connection, in a plain "
                "handler or through asyncio.to_thread"
            )
        self._connection = connection
        self._paramstyle = paramstyle
        # SQLAlchemy's pool wraps the driver's connection.
        self._raw = getattr(connection, "dbapi_connection", connection)
        modules = (
            ".".join(kind.__module__.split(".")[:depth])
            for kind in type(self._raw).__mro__
            for depth in (1, 2)  # mysql.connector is not a top-level package
        )
        self._driver = next((m for m in modules if hasattr(sys.modules.get(m), "paramstyle")), "")
        self.is_postgres = self._driver in _POSTGRES_DRIVERS
        # Django's connection hides its driver, and has a `vendor` instead.
        self.is_mysql = (
            self._driver in _MYSQL_DRIVERS or getattr(connection, "vendor", "") == "mysql"
        )

    def parameters(self) -> Parameters:
        """An empty parameter list for one statement."""
        if not self._paramstyle and not self._driver:
            module = type(self._raw).__module__
            raise ValueError(f"{module} does not declare its parameter style: pass paramstyle")
        return Parameters(self._paramstyle or sys.modules[self._driver].paramstyle)

    def quote(self, name: str) -> str:
        """Quotes a name for known drivers, folding its case as if it were unquoted."""
        parts = check_name(name).split(".")
        if self.is_postgres:
            return ".".join(f'"{part.lower()}"' for part in parts)
        # SQLite reads an unknown name in double quotes as a string.
        if self.is_mysql or self._driver == "sqlite3":
            return ".".join(f"`{part}`" for part in parts)
        return name

    def column(self, table: str, name: str) -> str:
        """A column in an expression. Even unquoted, it is never taken for a value like `user`."""
        return self.quote(f"{table}.{name}" if _VALUE_WORD.fullmatch(name) else name)

    def change(self, statement: str, parameters: Parameters) -> int:
        """Runs a statement and returns the number of rows it changed."""
        with contextlib.closing(self._connection.cursor()) as cursor:
            cursor.execute(statement, parameters.values())
            return row_count(cursor)

    def exists(self, query: str, parameters: Parameters) -> bool:
        """Whether a query returns a row, whatever the connection's row factory expects."""
        return bool(self._read(query, parameters))

    def count(self, query: str, parameters: Parameters) -> int:
        """The result of a `SELECT COUNT(*)`."""
        (row,) = self._read(query, parameters)
        (count,) = row.values() if isinstance(row, Mapping) else row
        return int(count)

    def _read(self, query: str, parameters: Parameters) -> Sequence[Any]:
        if self.is_mysql:
            query += " FOR UPDATE"  # a plain read sees an older snapshot than a write does
        with contextlib.closing(self._connection.cursor()) as cursor:
            if self._driver == "psycopg":
                cursor.row_factory = lambda cursor: tuple
            elif self._driver == "sqlite3":
                cursor.row_factory = None
            cursor.execute(query, parameters.values())
            return list(cursor.fetchall())

    def autocommits(self) -> bool:
        """Whether each statement commits by itself."""
        autocommit = getattr(self._raw, "autocommit", None)
        if self._driver == "sqlite3" and not isinstance(autocommit, bool):
            return self._raw.isolation_level is None and not self._raw.in_transaction
        return autocommit is True


def row_count(cursor: Any) -> int:
    """The number of rows that a statement changed. Raises RuntimeError if it is unknown."""
    if cursor.rowcount == -1 and hasattr(getattr(cursor, "connection", None), "pipeline"):
        with cursor.connection.pipeline():
            pass  # psycopg fetches pending results when a pipeline block ends
    count: int | None = cursor.rowcount
    if count is None or count < 0:
        raise RuntimeError(
            "the driver did not report how many rows changed, so the write cannot be checked: "
            "roll back the transaction"
        )
    return count


def check_name(name: str) -> str:
    """Returns a plain, optionally qualified identifier. Raises ValueError for anything else."""
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is not a valid unquoted table or column name")
    return name


class Parameters:
    """The parameters of one statement, in the style of its driver."""

    def __init__(self, style: str) -> None:
        if style not in ("qmark", "numeric", "named", "format", "pyformat"):
            raise ValueError(f"{style!r} is not a DB-API parameter style")
        self._style = style
        self._values: list[object] = []

    def add(self, value: object) -> str:
        """Adds a value and returns its placeholder."""
        self._values.append(value)
        number = len(self._values)
        return {
            "qmark": "?",
            "numeric": f":{number}",
            "named": f":p{number}",
            "format": "%s",
            "pyformat": f"%(p{number})s",
        }[self._style]

    def values(self) -> Sequence[object] | Mapping[str, object]:
        if self._style in ("named", "pyformat"):
            return {f"p{number}": value for number, value in enumerate(self._values, start=1)}
        return tuple(self._values)
