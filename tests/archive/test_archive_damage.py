"""Reading an archive that has a damaged record, or that cannot be written."""

import contextlib
import sqlite3

import pytest

from tests.archive.test_archive_faults import (  # noqa: F401 - a fixture
    JOB,
    ON,
    _hurried,
    addresses,
    alarm,
    holds,
    short_of_space,
    until,
    working,
)
from tests.support import api
from tocsin import FailedPrecondition, NotFound
from tocsin_node.service.history import reading

SETTINGS = ON + "limits: {runs_per_job: 1}"


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    for limit in "WITHIN_S", "REQUIRED_WITHIN_S":  # A busy machine starts processes slowly.
        monkeypatch.setattr(reading, limit, api.DEADLINE_S)


def damage(folder, table, number):
    """Flips the high bit of a letter in the job's name, in one record, counted from the oldest."""
    order = "end_index" if table == "runs" else "version"
    with contextlib.closing(sqlite3.connect(folder / "archive-1.db", timeout=20)) as file, file:
        rows = file.execute(f"SELECT rowid, record FROM {table} ORDER BY {order}").fetchall()  # noqa: S608
        row, record = rows[number]
        changed = record.replace(b"team", b"\xf4eam", 1)
        file.execute(f"UPDATE {table} SET record = ? WHERE rowid = ?", (changed, row))  # noqa: S608


async def test_reads_continue_past_a_damaged_run_and_raise_an_alarm(tmp_path):
    config = api.config(tmp_path, more=SETTINGS)
    async with api.running(config) as cluster, working(addresses(cluster)) as (client, execute):
        results, group = await execute(5), cluster.servers["n1"].group
        await until(lambda: holds(group, results))
        damage(config.archive_dir("n1"), "runs", 2)
        intact, reaches = list(results), []
        lost = intact.pop(2)
        found = client.list_runs(JOB.name, with_archived=True, on_reach=reaches.append)
        assert [run.name async for run in found] == intact[::-1]
        assert "damaged record" in reaches[0].problem
        pages = [page async for page in client.export_runs(JOB.name, with_archived=True)]
        assert [run.name for page in pages for run in page.runs] == intact
        assert any(page.gap for page in pages)
        with pytest.raises(NotFound, match="may have existed"):
            await client.get_run(lost, with_archived=True)
        assert "damaged record" in alarm(group)
        await client.delete_job(JOB.name, keep_archived_runs=False)
        await until(lambda: not alarm(group))


async def test_damaged_records_are_replaced_from_another_node(tmp_path):
    config = api.config(tmp_path, 3, more=SETTINGS)
    async with api.running(config) as cluster, working(addresses(cluster)) as (client, execute):
        results, leader = await execute(3), await cluster.leader()
        for server in cluster.servers.values():
            await until(lambda server=server: holds(server.group, results))
        group = cluster.servers[leader].group
        damage(config.archive_dir(leader), "runs", 0)
        damage(config.archive_dir(leader), "definitions", 0)
        with pytest.raises(NotFound):
            await client.get_run(next(iter(results)), with_archived=True)
        with pytest.raises(FailedPrecondition, match="damaged record"):
            await anext(client.job_history(JOB.name))
        await until(lambda: not alarm(group))
        assert await holds(group, results)
        assert [change.kind async for change in client.job_history(JOB.name)] == ["created"]


async def test_what_was_written_can_be_read_while_the_disk_is_full(tmp_path):
    config = api.config(tmp_path, more=SETTINGS)
    async with api.running(config) as cluster, working(addresses(cluster)) as (client, execute):
        group, exported, cursor = cluster.servers["n1"].group, [], ""
        keyed = (await client.wait_run((await client.trigger(JOB.name, key="k")).name)).name
        results = await execute(2)
        await until(lambda: holds(group, results))
        written = list(results)

        async def export():
            nonlocal cursor
            async for page in client.export_runs(JOB.name, "", cursor, with_archived=True):
                assert not page.gap
                exported.extend(run.name for run in page.runs)
                cursor = page.cursor

        with short_of_space(group):
            await execute(2)
            await until(lambda: alarm(group))
            with pytest.raises(NotFound, match=f"cannot be written.*the last known run is {keyed}"):
                await client.get_by_key(JOB.name, "k", with_archived=True)
            assert (await client.get_run(keyed, with_archived=True)).key == "k"
            with pytest.raises(FailedPrecondition, match="disk is full"):
                await export()
            assert exported == written
        await until(lambda: holds(group, results))
        await export()
        assert exported == list(results)
