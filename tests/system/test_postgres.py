"""The fencing and idempotency helpers on a real PostgreSQL server."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from types import SimpleNamespace

import psycopg
import pytest
from psycopg.rows import class_row, dict_row, scalar_row

from tests.support.postgres import running_postgres
from tests.support.sql_guards import FENCE, WITHIN, SqlGuardTests, connections, rows
from tocsin import LeaseLost
from tocsin.fencing import SqlFence, require_row
from tocsin.idempotency import create_table, once


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    with running_postgres() as server:
        yield f"host={server.folder} user=tocsin dbname=postgres"


@pytest.fixture
def connect(postgres):
    with psycopg.connect(postgres) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    yield from connections(lambda: psycopg.connect(postgres))


class TestPostgres(SqlGuardTests):
    pass


def use_every_guard(connection):
    create_table(connection)
    with once(connection, "key") as first:
        assert first
        FENCE.upsert(connection, 7, key={"id": 1}, set={"body": "a"})
        assert FENCE.update(connection, 8, where={"id": 1}, set={"body": "b"}) == 1
    with once(connection, "key") as first:
        assert not first
    with pytest.raises(LeaseLost):
        FENCE.update(connection, 7, where={"id": 1}, set={"body": "old"})
    with pytest.raises(LeaseLost):
        FENCE.upsert(connection, 7, key={"id": 1}, set={"body": "old"})
    with pytest.raises(LeaseLost):
        require_row(connection.execute("DELETE FROM report WHERE fence <= 7"), 7)
    with pytest.raises(LookupError, match="no row"):
        FENCE.update(connection, 9, where={"id": 2}, set={"body": "none"})
    connection.commit()


def test_pipeline_mode(connect):
    connection = connect()
    with connection.pipeline():
        use_every_guard(connection)
    assert rows(connect()) == [(1, "b", 8)]


@pytest.mark.parametrize("factory", [dict_row, scalar_row, class_row(datetime)])
def test_row_factories(connect, factory):
    connection = connect()
    connection.row_factory = factory
    use_every_guard(connection)
    assert rows(connect()) == [(1, "b", 8)]


async def test_async_connections_are_rejected(postgres):
    async with await psycopg.AsyncConnection.connect(postgres) as connection:
        for use in (
            lambda: create_table(connection),
            once(connection, "key").__enter__,
            lambda: FENCE.update(connection, 1, where={"id": 1}, set={}),
            lambda: FENCE.upsert(connection, 1, key={"id": 1}, set={}),
        ):
            with pytest.raises(TypeError, match="async"):
                use()


def test_a_caught_error_inside_once_is_not_success(connect):
    connection = connect()
    create_table(connection)
    duplicate = "INSERT INTO report (id) VALUES (1), (1)"
    caught = contextlib.suppress(psycopg.errors.UniqueViolation)
    with pytest.raises(RuntimeError, match="savepoint"), once(connection, "key"), caught:
        connection.execute(duplicate)
    with once(connection, "key") as first, caught, connection.transaction():
        connection.execute(duplicate)
    assert first
    assert rows(connect(), "SELECT key FROM tocsin_once") == [("key",)]


@pytest.mark.parametrize("autocommit", [False, True])
def test_concurrent_set_up_keeps_each_transaction(connect, autocommit):
    sessions = [connect() for _ in range(4)]
    barrier = threading.Barrier(len(sessions), timeout=WITHIN)

    def set_up(index):
        connection = sessions[index]
        connection.autocommit = autocommit
        for turn in range(10):
            connection.execute("INSERT INTO report (id) VALUES (%s)", [10 * index + turn])
            barrier.wait()
            create_table(connection, table=f"keys_{turn}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(set_up, range(4)))
    assert len(rows(connect())) == 40


def test_an_unknown_driver_does_not_take_a_column_for_the_session_user(connect):
    connection = connect()
    connection.execute("""ALTER TABLE report ADD "user" TEXT DEFAULT 'ann'""")
    connection.execute("INSERT INTO report (id) VALUES (1)")
    wrapped = SimpleNamespace(cursor=connection.cursor)
    fence = SqlFence("report", paramstyle="format")
    assert fence.update(wrapped, 1, where={"user": "ann"}, set={"body": "x"}) == 1
