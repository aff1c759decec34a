"""Tests of the SQL guards that run on both SQLite and PostgreSQL."""

import contextlib
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from tocsin import LeaseLost
from tocsin.fencing import SqlFence, fenced, require_row
from tocsin.idempotency import create_table, once

WITHIN = 60.0
Connect = Callable[[], Any]
FENCE = SqlFence("report")


def connections(open_one):
    """The body of a `connect` fixture. Creates an empty table `report(id, body, fence)`."""
    with contextlib.ExitStack() as stack:

        def connect():
            return stack.enter_context(contextlib.closing(open_one()))

        first = connect()
        first.execute("CREATE TABLE report (id INT PRIMARY KEY, body TEXT, fence BIGINT DEFAULT 0)")
        first.commit()
        yield connect


def rows(connection: Any, query: str = "SELECT id, body, fence FROM report ORDER BY id") -> Any:
    cursor = connection.cursor()
    cursor.execute(query)
    found = [tuple(row) for row in cursor.fetchall()]
    cursor.close()
    connection.commit()
    return found


class SqlGuardTests:
    def test_an_older_attempt_cannot_change_a_row(self, connect: Connect) -> None:
        connection = connect()
        connection.cursor().execute("INSERT INTO report (id, body) VALUES (1, 'x'), (2, 'y')")
        assert FENCE.update(connection, 7, where={"id": 1}, set={"body": "seven"}) == 1
        connection.commit()
        assert FENCE.update(connection, 7, where={"id": 1}, set={"body": "again"}) == 1
        with pytest.raises(LeaseLost, match="token 6"):
            FENCE.update(connection, 6, where={"id": 1}, set={"body": "six"})
        with pytest.raises(LookupError, match="no row"):
            FENCE.update(connection, 8, where={"id": 9}, set={"body": "none"})
        connection.commit()
        assert rows(connection) == [(1, "again", 7), (2, "y", 0)]

    def test_a_row_is_made_once_and_then_guarded(self, connect: Connect) -> None:
        connection = connect()
        FENCE.upsert(connection, 2**62, key={"id": 1}, set={"body": "new"})
        connection.commit()
        with pytest.raises(LeaseLost):
            FENCE.upsert(connection, 2**62 - 1, key={"id": 1}, set={"body": "old"})
        connection.commit()
        assert rows(connection) == [(1, "new", 2**62)]

    def test_of_two_attempts_at_one_time_the_newer_one_wins_whichever_commits_first(
        self,
        connect: Connect,
    ) -> None:
        older, newer = connect(), connect()
        FENCE.upsert(newer, 8, key={"id": 1}, set={"body": "newer"})
        outcome: list[object] = []

        def write() -> None:
            try:
                FENCE.upsert(
                    older, 7, key={"id": 1}, set={"body": "older"}
                )  # waits for the newer one
                outcome.append("written")
            except BaseException as error:
                outcome.append(type(error))
            older.rollback()

        thread = threading.Thread(target=write)
        thread.start()
        newer.commit()
        thread.join(WITHIN)
        assert outcome == [LeaseLost]
        assert rows(newer) == [(1, "newer", 8)]

    def test_sqlalchemy_statements_are_guarded_as_well(
        self, connect: Connect, tmp_path: Path
    ) -> None:
        is_sqlite = type(connect()).__module__ == "sqlite3"
        url = "sqlite://" if is_sqlite else "postgresql+psycopg://"
        engine = sa.create_engine(url, creator=connect, poolclass=sa.StaticPool)
        table = sa.Table(
            "report",
            sa.MetaData(),
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("body", sa.Text),
            sa.Column("fence", sa.BigInteger),
        )

        def change(body: str, token: int) -> None:
            statement = fenced(sa.update(table).where(table.c.id == 1), table.c.fence, token)
            with engine.begin() as connection:
                require_row(connection.execute(statement.values(body=body)), token)

        with engine.begin() as connection:
            connection.execute(sa.insert(table).values(id=1, body="x", fence=0))
        change("seven", 7)
        with pytest.raises(LeaseLost):
            change("six", 6)
        gone = fenced(sa.delete(table).where(table.c.id == 1), table.c.fence, 6)
        with engine.begin() as connection, pytest.raises(LeaseLost):
            require_row(connection.execute(gone), 6)
        with engine.begin() as connection:
            assert [tuple(row) for row in connection.execute(sa.select(table))] == [(1, "seven", 7)]
        engine.dispose()

    def test_an_effect_and_its_key_are_one(self, connect: Connect) -> None:
        connection = connect()
        create_table(connection)
        create_table(connection)

        def effect(*, fail: bool = False) -> bool:
            with once(connection, "a/b/manual-1#7") as first:
                if first:
                    connection.cursor().execute("INSERT INTO report (id, body) VALUES (1, 'x')")
                if fail:
                    raise ConnectionError
            return first

        with pytest.raises(ConnectionError):
            effect(fail=True)
        assert rows(connection) == []
        assert effect() is True
        assert effect() is False
        assert rows(connection) == [(1, "x", 0)]
        assert rows(connection, "SELECT key FROM tocsin_once") == [("a/b/manual-1#7",)]

    def test_two_attempts_at_one_time_wait_for_each_other(self, connect: Connect) -> None:
        one, two = connect(), connect()
        create_table(one)
        firsts: list[bool] = []

        def second() -> None:
            with once(two, "key") as first:
                firsts.append(first)

        thread = threading.Thread(target=second)
        with once(one, "key") as first:
            firsts.append(first)
            thread.start()
        thread.join(WITHIN)
        assert firsts == [True, False]

    def test_connections_that_commit_each_statement_are_refused(self, connect: Connect) -> None:
        connection = connect()
        create_table(connection)
        if type(connection).__module__ == "sqlite3":
            connection.isolation_level = None
        else:
            connection.autocommit = True
        with pytest.raises(ValueError, match="in autocommit mode"), once(connection, "key"):
            pytest.fail("the block is not entered")
        with pytest.raises(ValueError, match="expected 1 to 512"), once(connection, "x" * 513):
            pytest.fail("the block is not entered")

    def test_key_words_are_names_and_case_is_folded(self, connect):
        connection = connect()
        connection.execute('CREATE TABLE "group" ("user" TEXT UNIQUE, "order" INT, "limit" BIGINT)')
        fence = SqlFence("Group", "LIMIT")
        for user in ("ann", "tocsin", "ann"):  # tocsin is also the session's role
            fence.upsert(connection, 1, key={"User": user}, set={"order": 0})
        assert fence.update(connection, 2, where={"USER": "ann"}, set={"Order": 1}) == 1
        assert fence.update(connection, 3, where={"user": "tocsin"}, set={"order": 2}) == 1
        assert rows(connection, 'SELECT * FROM "group" ORDER BY 1') == [
            ("ann", 1, 2),
            ("tocsin", 2, 3),
        ]
        create_table(connection, table="Table")
        with once(connection, "key", table="table") as first:
            assert first
        with pytest.raises(connection.DatabaseError, match="column"):
            fence.update(connection, 4, where={"typo": "typo"}, set={"order": 9})

    def test_none_matches_null_and_a_null_fence_is_unwritten(self, connect):
        connection = connect()
        connection.execute("INSERT INTO report VALUES (1, NULL, NULL), (2, 'y', NULL)")
        assert FENCE.update(connection, 5, where={"body": None}, set={"body": "a"}) == 1
        FENCE.upsert(connection, 6, key={"id": 2}, set={"body": "b"})
        assert rows(connection) == [(1, "a", 5), (2, "b", 6)]

    def test_one_newer_row_among_several_loses_the_lease(self, connect):
        connection = connect()
        connection.execute("INSERT INTO report VALUES (1, 'x', 10), (2, 'x', 20)")
        with pytest.raises(LeaseLost):
            FENCE.update(connection, 15, where={"body": "x"}, set={"body": "y"})
        assert rows(connection)[1] == (2, "x", 20)

    def test_a_rollback_inside_once_is_reported(self, connect):
        connection = connect()
        create_table(connection)
        with pytest.raises(RuntimeError, match="rolled back"), once(connection, "key"):
            connection.rollback()
