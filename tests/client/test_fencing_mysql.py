"""`SqlFence` on a stand-in for MySQL and MariaDB, built from SQLite.

It has the two differences that matter: the row count leaves out rows whose values stay the same,
and a read without FOR UPDATE sees the snapshot of the transaction's first read.
"""

import sqlite3
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from tocsin import LeaseLost
from tocsin.fencing import SqlFence

FENCE = SqlFence("report")


class StandIn:
    def __init__(self, current, snapshot):
        self.current, self.snapshot = current, snapshot

    def cursor(self):
        return self

    def execute(self, statement, values):
        before = set(self.current.execute("SELECT * FROM report"))
        plain = statement.removesuffix(" FOR UPDATE")
        source = self.snapshot if statement.startswith("SELECT") and plain == statement else None
        self.rows = (source or self.current).execute(plain, values).fetchall()
        self.rowcount = len(set(self.current.execute("SELECT * FROM report")) - before)

    def fetchall(self):
        return self.rows

    def close(self):
        pass


@pytest.fixture(params=["pymysql", "MySQLdb", "mariadb", "mysql.connector"])
def connection(request, monkeypatch):
    monkeypatch.setitem(sys.modules, request.param, SimpleNamespace(paramstyle="qmark"))
    kind = type("Connection", (StandIn,), {"__module__": f"{request.param}.connections"})
    with closing(sqlite3.connect(":memory:")) as now, closing(sqlite3.connect(":memory:")) as old:
        for each in (now, old):
            each.execute("CREATE TABLE report (id INT, `group` INT, body TEXT, fence BIGINT)")
            each.execute("INSERT INTO report VALUES (1, 1, 'x', 0), (2, 1, 'x', 0)")
        yield kind(now, old)


def test_rows_count_even_if_their_values_stay_the_same(connection):
    assert FENCE.update(connection, 7, where={"id": 1}, set={"body": "y"}) == 1
    assert FENCE.update(connection, 7, where={"id": 1}, set={"body": "y"}) == 1
    assert FENCE.update(connection, 7, where={"group": 1}, set={"body": "y"}) == 2
    assert FENCE.update(connection, 7, where={"body": "y"}, set={"body": "z"}) == 2
    with pytest.raises(LookupError, match="no row"):
        FENCE.update(connection, 7, where={"id": 3}, set={"body": "y"})


@pytest.mark.parametrize("where", [{"id": 1}, {"body": "x"}])
def test_a_newer_token_is_seen_after_an_earlier_read(connection, where):
    connection.current.execute("UPDATE report SET fence = 9 WHERE id = 1")
    with pytest.raises(LeaseLost):
        FENCE.update(connection, 7, where=where, set={"body": "old"})
