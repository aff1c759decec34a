"""Runs the code fragments of the manual that need surrounding context."""

import asyncio
import re
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from click.testing import CliRunner

import tocsin
from tests.docs.pages import ROOT, block
from tests.support.cli import FakeClient
from tests.support.machine import NAME, Machine
from tocsin import Client, Context, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.fencing import fenced, require_row
from tocsin.types import TzdataMember, TzdataMove, TzdataPlan, TzdataStatus
from tocsin_node.core.model import Misfire, Overlap
from tocsin_node.verify.scratch import Scratch

PATIENCE_S = 60.0


def run(page: str, part: str, names: dict[str, Any]) -> dict[str, Any]:
    exec(compile(block(page, part), f"{page}: {part}", "exec"), names)  # noqa: S102 - our own page
    return names


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """One node, and its cluster.yaml in the working directory."""
    scratch = Scratch(tmp_path, ["n1"], "")
    try:
        scratch.start_node("n1")
        with Client(scratch.config, timeout=PATIENCE_S) as client:
            list(client.list_jobs())  # there is a leader
        monkeypatch.chdir(scratch.config.parent)
        assert Path("cluster.yaml").exists()
        yield
    finally:
        scratch.stop()


class Serving:
    """A worker that serves on a thread until the test ends."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._thread = threading.Thread(target=lambda: asyncio.run(worker.serve()))

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._worker.drain()
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive()


@pytest.mark.usefixtures("cluster")
def test_a_fence_of_the_cluster() -> None:
    written: list[tuple[str, bytes]] = []
    worker = Worker()
    with Client() as client:

        @worker.handler
        def write(context: Context) -> None:
            bucket = SimpleNamespace(put=lambda name, body: written.append((name, body)))
            names = {"client": client, "context": context, "bucket": bucket, "body": b"%PDF"}
            run("guide/fencing.md", "client.advance_fence", names)

        with Serving(worker):
            client.apply_job(handler=write)
            client.trigger("write").wait(PATIENCE_S, check=True)
    assert written == [("reports/today.pdf", b"%PDF")]


@pytest.fixture
def engine():
    made = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    yield made
    made.dispose()


def test_guards_in_sql(engine) -> None:
    table = sa.Table(
        "report",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("body", sa.Text),
        sa.Column("fence", sa.BigInteger, server_default="0", nullable=False),
    )
    table.metadata.create_all(engine)
    raw: Any = engine.raw_connection()
    connection: sqlite3.Connection = raw.driver_connection
    written = {"body": "first", "id": 7}
    connection.execute("INSERT INTO report (id, body) VALUES (7, '')")
    connection.execute("CREATE TABLE account (id INTEGER, balance INTEGER)")
    connection.execute("INSERT INTO account VALUES (7, 100)")
    ctx = SimpleNamespace(fencing_token=9, idempotency_key="a/b/c#1")
    names = {"connection": connection, "ctx": ctx, "body": "first"}
    run("guide/fencing.md", 'SqlFence("report")', names)
    for token, changed in ((8, 0), (9, 1)):
        by_hand = connection.execute(
            block("guide/fencing.md", "UPDATE report"), written | {"token": token}
        )
        assert by_hand.rowcount == changed
    ctx.fencing_token = 8
    with pytest.raises(tocsin.LeaseLost):
        run("guide/fencing.md", 'SqlFence("report")', names)
    run("guide/fencing.md", "import create_table, once", names)
    run("guide/fencing.md", "import create_table, once", names)
    assert connection.execute("SELECT balance FROM account").fetchall() == [(90,)]
    connection.commit()

    ctx.fencing_token = 10
    with engine.begin() as opened:
        names = {"connection": opened, "ctx": ctx, "body": "second", "report": table}
        names |= {"fenced": fenced, "require_row": require_row, "update": sa.update}
        run("guide/fencing.md", "require_row(", names)
    assert connection.execute("SELECT body, fence FROM report").fetchall() == [("second", 10)]
    raw.close()


async def test_testing_guide() -> None:
    def report(ctx: Context, day: str) -> dict[str, int]:
        first = int((ctx.checkpoint or b"page 0").split()[1]) + 1
        for page in range(first, 13):
            ctx.save_checkpoint(f"page {page}".encode())
        return {"pages": 12}

    names = run("guide/workers.md", "import run_handler", {"report": report})
    await asyncio.to_thread(names["test_report_resumes_from_checkpoint"])
    names = run("guide/workers.md", "# sales.py", {"__name__": "sales"})
    names = run("guide/workers.md", "Cluster.embedded(", names)
    await names["test_fires_once_across_failover"]()


def test_the_fixture_and_its_settings(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text(block("guide/testing.md", "[tool.pytest"))
    test = "import pytest\n\n" + block("guide/workers.md", "async def test_fires(tocsin_cluster)")
    (tmp_path / "test_page.py").write_text(test)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert "1 passed" in done.stdout, done.stdout


def test_log_records_name_the_attempt() -> None:
    program = block("guide/logs.md", "AttemptFilter")
    program += """
from tocsin.testing import run_handler

def work(ctx):
    logging.info("at it")

run_handler(work, run="default/page/manual-1", attempt=2)
"""
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        check=True,
        timeout=PATIENCE_S,
    )
    assert "INFO [default/page/manual-1 #2] at it" in done.stderr


def test_tzdata_update_output() -> None:
    """Uses a fake client, because a test cluster has only one tzdata release."""
    client = FakeClient()
    client.tzdata = TzdataStatus(
        release="2025b",
        leader_release="2026f",
        members=tuple(TzdataMember(id=f"n{n}", release="2026f", reachable=True) for n in (1, 2, 3)),
        zoned_job_count=812,
        zone_count=9,
        change=None,
    )
    five = datetime(2026, 11, 30, 17, tzinfo=UTC)
    report = TzdataMove(
        job="billing/report",
        time_zone="America/Vancouver",
        local_time="2026-11-30 09:00 PST",
        old_time=five,
        new_time=five - timedelta(hours=1),
        local_new_time="2026-11-30 09:00 PDT",
        late=True,
        decided_time=(),
    )
    check = replace(
        report,
        job="billing/check",
        time_zone="Africa/Casablanca",
        local_time="2026-12-01 07:30 +01",
        old_time=five + timedelta(hours=13.5),
        new_time=five + timedelta(hours=14.5),
        late=False,
    )
    zones = ("Africa/Casablanca", "America/Vancouver")
    client.tzdata_pages = [
        TzdataPlan(release="2025b", new_release="2026f", changed_zones=zones, moves=(report, check))
    ]
    shown = block("operations/clocks.md", "$ tocsin cluster tzdata status")
    for command, printed in re.findall(r"\$ tocsin (.*)\n((?:[^$\n].*\n)+)", shown):
        settings = Settings(open_client=lambda _: client)  # type: ignore[arg-type,return-value]
        assert CliRunner().invoke(cli, command.split(), obj=settings).output == printed


def test_outage_table() -> None:
    text = (ROOT / "docs/reference/schedules.md").read_text().replace(" (default)", "")
    rows = re.findall(r"(?m)^\| `(\w+)` \| `(\w+)` \| (.+) \| (?:`(\w+)` )?\|$", text)
    assert len(rows) == 4
    for misfire, overlap, runs, others in rows:
        m = Machine()
        midnight_ms = m.now_ms
        m.create(every_s=3600, misfire=Misfire[misfire.upper()], overlap=Overlap[overlap.upper()])
        m.due(3 * 3600 + 1800)
        hours = [(run.nominal_time_ms - midnight_ms) // 3_600_000 for run in m.runs()]
        assert (", ".join(f"{hour:02}:00" for hour in hours) or "none") == runs
        outcomes = {each.outcome.name for each in m.state.ledger[NAME].ranges}
        assert outcomes - {"RUN"} == set(others.split())
