"""Guards for SQLite, files and HTTP. tests/system covers PostgreSQL."""

import os
import sqlite3
import stat
import threading
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.sql_guards import FENCE, WITHIN, SqlGuardTests, connections
from tocsin import Context, LeaseLost
from tocsin.fencing import SqlFence, http_headers, require_row, write_file
from tocsin.testing import run_handler

# -- SQL -------------------------------------------------------------------------------------------


class TestSqlite(SqlGuardTests):
    @pytest.fixture
    def connect(self, tmp_path):
        yield from connections(
            lambda: sqlite3.connect(tmp_path / "db", timeout=WITHIN, check_same_thread=False)
        )


def test_an_unknown_row_count_is_not_success():
    with pytest.raises(RuntimeError, match="how many rows"):
        require_row(SimpleNamespace(rowcount=-1), 7)


@pytest.mark.parametrize("name", ["report; DROP TABLE report", "a b", '"a"', "", "1a", "a.", "é"])
def test_names_cannot_be_anything_else(name: str) -> None:
    with pytest.raises(ValueError, match="not a valid unquoted"):
        SqlFence(name)
    with (
        closing(sqlite3.connect(":memory:")) as db,
        pytest.raises(ValueError, match="not a valid unquoted"),
    ):
        FENCE.update(db, 1, where={name: 1}, set={"body": "x"})


@pytest.mark.parametrize(
    ("style", "expected", "parameters"),
    [
        ("qmark", "a = ?, fence = ? WHERE id = ? AND COALESCE(fence, 0) <= ?", ("x", 5, 1, 5)),
        (
            "numeric",
            "a = :1, fence = :2 WHERE id = :3 AND COALESCE(fence, 0) <= :4",
            ("x", 5, 1, 5),
        ),
        (
            "named",
            "a = :p1, fence = :p2 WHERE id = :p3 AND COALESCE(fence, 0) <= :p4",
            {"p1": "x", "p2": 5, "p3": 1, "p4": 5},
        ),
        ("format", "a = %s, fence = %s WHERE id = %s AND COALESCE(fence, 0) <= %s", ("x", 5, 1, 5)),
        (
            "pyformat",
            "a = %(p1)s, fence = %(p2)s WHERE id = %(p3)s AND COALESCE(fence, 0) <= %(p4)s",
            {"p1": "x", "p2": 5, "p3": 1, "p4": 5},
        ),
    ],
)
def test_each_driver_gets_its_own_parameter_style(
    style: str, expected: str, parameters: object
) -> None:
    said: list[tuple[str, object]] = []

    class Driver:
        rowcount = 1

        def cursor(self) -> Driver:
            return self

        def execute(self, statement: str, parameters: object) -> None:
            said.append((statement, parameters))

        def fetchall(self):
            return []

        def close(self) -> None: ...

    driver = Driver()
    SqlFence("t", paramstyle=style).update(driver, 5, where={"id": 1}, set={"a": "x"})
    query = said.pop()[0]
    assert query.startswith("SELECT DISTINCT 1 FROM t WHERE id = ")
    assert said == [("UPDATE t SET " + expected, parameters)]  # noqa: S608 - nothing executes it
    with pytest.raises(ValueError, match="pass paramstyle"):
        SqlFence("t").update(driver, 5, where={"id": 1}, set={"a": "x"})


# -- files and headers -----------------------------------------------------------------------------


def test_an_older_attempt_cannot_replace_a_file(tmp_path: Path) -> None:
    path = tmp_path / "report.pdf"
    write_file(path, b"seven", token=7)
    path.chmod(0o640)
    write_file(path, b"again", token=7)
    with pytest.raises(LeaseLost):
        write_file(path, b"six", token=6)
    assert path.read_bytes() == b"again"
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    assert sorted(each.name for each in tmp_path.iterdir()) == ["report.pdf", "report.pdf.fence"]


def test_writers_at_one_time_leave_the_file_of_the_highest_token(tmp_path: Path) -> None:
    path = tmp_path / "report"
    lost: list[int] = []

    def write(token: int) -> None:
        try:
            write_file(path, str(token).encode(), token=token)
        except LeaseLost:
            lost.append(token)

    threads = [threading.Thread(target=write, args=(token,)) for token in range(1, 17)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WITHIN)
    assert path.read_bytes() == b"16"
    assert 16 not in lost


def test_a_file_that_could_not_be_written_is_as_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "report"
    write_file(path, b"old", token=1)

    def fails(source: object, target: object) -> None:
        raise OSError("no space")

    with monkeypatch.context() as patched:
        patched.setattr(os, "replace", fails)
        with pytest.raises(OSError, match="no space"):
            write_file(path, b"new", token=2)
    assert path.read_bytes() == b"old"
    assert sorted(each.name for each in tmp_path.iterdir()) == ["report", "report.fence"]
    with pytest.raises(LeaseLost):
        write_file(path, b"older", token=1)


def test_a_new_file_is_durable_and_follows_the_umask(tmp_path, monkeypatch):
    path, plain, synced = tmp_path / "report", tmp_path / "plain", []

    def record(fd):
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            synced.append(sorted(os.listdir(fd)))

    monkeypatch.setattr(os, "fsync", record)
    write_file(path, b"data", token=1)
    assert synced == [["report.fence"], ["report", "report.fence"]]
    plain.touch()
    assert path.stat().st_mode == plain.stat().st_mode


def test_headers_name_the_attempt() -> None:
    def work(ctx: Context) -> dict[str, str]:
        return http_headers(ctx)

    did = run_handler(
        work,
        run="a/b/20270101T000000Z",
        attempt=2,
        fencing_token=77,
        nominal_time=datetime(2027, 1, 1, tzinfo=UTC),
    )
    assert did.result == {
        "Tocsin-Fencing-Token": "77",
        "Idempotency-Key": "a/b/20270101T000000Z#1",
        "Tocsin-Run": "a/b/20270101T000000Z",
        "Tocsin-Attempt": "2",
        "Tocsin-Nominal-Time": "2027-01-01T00:00:00Z",
    }


@pytest.mark.parametrize("source", ["trigger_traceparent", "span_traceparent"])
@pytest.mark.parametrize("sampled", ["00", "01"])
def test_headers_carry_a_real_trace_context_unchanged(source, sampled):
    parent = f"00-{'a' * 32}-{'b' * 16}-{sampled}"
    context = replace(run_handler(lambda ctx: None).context, tracestate="a=1", **{source: parent})
    headers = http_headers(context)
    assert (headers["traceparent"], headers["tracestate"]) == (parent, "a=1")
