"""ExportRuns, its client method and `tocsin run export`."""

import asyncio
import base64
import json
import random

import grpc
import pytest

from tests.core.test_results import OK, History
from tests.service.test_history import cli, create, minute, minutely
from tests.support.access import teams
from tests.support.machine import NAME
from tocsin.client import _runs
from tocsin.errors import InvalidArgument
from tocsin.v1 import run_pb2
from tocsin_node.admission import Parent, RequestError, Violations
from tocsin_node.core import command as c
from tocsin_node.core.model import FINAL_STATES, RunState
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.service import _export
from tocsin_node.service._filters import run_filter
from tocsin_node.service._pages import Page

__all__ = ["teams"]


class Pace:
    def __init__(self, meanwhile=lambda: None):
        self.meanwhile = meanwhile

    async def pause_if_expired(self):
        self.meanwhile()


async def page(state, cursor="", *, size=100, parent=Parent(), pace=None):  # noqa: B008
    request = run_pb2.ExportRunsRequest(cursor=cursor)
    wanted = run_filter("", Violations())
    return await _export.export_page(
        state, request, parent, wanted, page=Page(size), pace=pace or Pace()
    )


def names(*pages):
    return [run.name for each in pages for run in each.runs]


async def export(cluster, *arguments):
    return [each async for each in cluster.client.export_runs(*arguments)]


@pytest.mark.parametrize("seed", range(12))
async def test_every_end_is_exported_once_or_a_gap_is_reported(seed, monkeypatch):
    monkeypatch.setattr(_export, "CHECK_EVERY", 2)
    monkeypatch.setattr(_export, "SCANNED_MAX", 7)
    rng, h, jobs = random.Random(seed), History(), [NAME, "default/other", "b/job"]
    evicts, parent = seed % 2, [Parent(), Parent("default"), Parent(job=NAME)][seed % 3]
    h.limits(runs_per_job=3 if evicts else 1_000)
    for job in jobs[1:]:
        h.create(job)
    ended, exported, cursor = [], [], (await page(h.state)).cursor

    def end_some():
        runs = [h.trigger(rng.choice(jobs)).name for _ in range(rng.randrange(1, 4))]
        if rng.random() < 0.5:
            h.done(c.CancelRuns(h.request(), tuple(runs), ""))  # These end in one entry.
            runs.sort()
        else:
            for run in runs:
                h.end(run, rng.choice([OK, RunState.FAILED]))
        ended.extend(run for run in runs if parent.holds(run.rpartition("/")[0]))

    gap = False
    for step in range(200):
        if step < 60 and rng.random() < 0.6:
            end_some()
            h.state.index += rng.choice([0, 0, 100_000])
            continue
        if step % 10 == 0:
            h.state = restore(snapshot(h.state))
        pace = Pace(lambda step=step: step < 60 and rng.random() < 0.2 and end_some())
        found = await page(h.state, cursor, size=rng.randrange(1, 4), parent=parent, pace=pace)
        gap, cursor = gap or found.gap, found.cursor
        for name in names(found):
            assert gap or name == ended[len(exported)]
            exported.append(name)
    assert found.caught_up
    assert exported == [name for name in ended if name in exported or not gap]
    assert evicts or not gap


async def test_a_gap_is_reported_once_and_only_to_those_who_missed_something():
    h = History()
    h.create("default/quiet")
    h.create("b/job")
    for job in ("default/quiet", "b/job"):
        h.end(h.trigger(job).name, OK)
    h.occur(OK, OK, OK)
    first = await page(h.state)
    assert not first.gap, "runs evicted before the export began are no gap"
    h.occur(OK, OK)
    assert not (await page(h.state, first.cursor)).gap, "only exported runs were evicted"
    h.occur(OK)
    h.state = restore(snapshot(h.state))
    late = await page(h.state, first.cursor)
    assert (late.gap, names(late)) == (True, [h.name(5), h.name(6)])
    assert not (await page(h.state, late.cursor)).gap
    for parent in (Parent("b"), Parent(permitted=frozenset({"b"})), Parent(job="default/quiet")):
        assert not (await page(h.state, first.cursor, parent=parent)).gap


async def test_deleting_a_job_with_unexported_runs_is_a_gap():
    h = History()
    cursor = (await page(h.state)).cursor
    h.occur(OK)
    h.done(c.DeleteJob(h.request(), NAME, 0, False))
    h.create()
    h.occur(OK)
    for parent in (Parent(), Parent(job=NAME)):
        assert (await page(h.state, cursor, parent=parent)).gap


async def test_a_restore_is_a_gap_and_another_clusters_cursor_is_refused():
    h = History()
    h.occur(OK)
    backup = snapshot(h.state)
    h.occur(OK)
    cursor = (await page(h.state)).cursor
    h.state = restore(backup)
    with pytest.raises(RequestError, match="another cluster"):
        await page(h.state, cursor)
    h.state.index = 2**50
    h.done(c.BeginIncarnation(incarnation="new", before="", restored=True))
    h.occur(OK)
    found = await page(h.state, cursor)
    assert (found.gap, len(found.runs)) == (True, 1)
    assert not (await page(h.state)).gap


async def test_a_cursor_names_no_run_of_another_team(monkeypatch):
    monkeypatch.setattr(_export, "SCANNED_MAX", 3)
    h = History()
    h.create("secret/job", keep_runs=10)
    for _ in range(2):
        h.done(c.CancelRuns(h.request(), tuple(h.trigger("secret/job").name for _ in "12"), ""))
    found = await page(h.state, parent=Parent(permitted=frozenset({"default"})))
    assert (found.caught_up, names(found)) == (False, [])
    assert b"secret" not in base64.urlsafe_b64decode(found.cursor + "==")


async def test_a_viewer_exports_only_its_own_namespace(teams):
    for team in ("red", "blue"):
        await teams.root.create(f"{team}/job")
        await teams.root.call("CancelRuns", names=[await teams.root.trigger(f"{team}/job")])
    viewer = await teams.user("viewer:red")
    assert [name[:4] for name in names(await viewer.call("ExportRuns"))] == ["red/"]
    error = await viewer.error("ExportRuns", parent="blue")
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_following_survives_a_leader_change_and_repeats_a_retried_run(monkeypatch):
    monkeypatch.setattr(_runs, "EXPORT_POLL_S", 0.01)
    async with minutely(3) as cluster, asyncio.timeout(30):
        cluster.failing.add(minute(1))
        await create(cluster, "a/j")
        pages, seen = cluster.client.export_runs("a", follow=True), []

        async def read(count):
            while len(seen) < count:
                found = await anext(pages)
                assert not found.gap
                seen.extend((run.nominal_time.minute, run.state) for run in found.runs)

        await cluster.advance("2m")
        await read(2)
        await cluster.kill_leader()
        await cluster.advance("1m")
        cluster.failing.clear()
        await cluster.client.retry_runs(["a/j/20270101T000100Z"])
        await cluster.advance("1s")
        await read(4)
        await pages.aclose()
    assert seen == [(1, "FAILED"), (2, "SUCCEEDED"), (3, "SUCCEEDED"), (1, "SUCCEEDED")]


async def test_a_cursor_belongs_to_its_parent_and_filter():
    async with minutely() as cluster:
        cluster.failing.add(minute(2))
        await create(cluster, "a/j")
        await cluster.advance("3m")
        (found,) = await export(cluster, "a", "state=FAILED")
        assert names(found) == ["a/j/20270101T000200Z"]
        for arguments in (("a", "", found.cursor), ("a", "", "x"), ("a", "", "x" * 5_000)):
            with pytest.raises(InvalidArgument, match="cursor: not a cursor of this export"):
                await export(cluster, *arguments)


async def test_a_filter_for_an_unfinished_state_is_refused():
    async with minutely() as cluster:
        for state in RunState:
            if state in FINAL_STATES:
                await export(cluster, "a", f"state={state}")
                continue
            with pytest.raises(InvalidArgument, match="an export has only finished runs"):
                await export(cluster, "a", f"state={state}")


async def test_a_bad_namespace_is_told_the_rule_for_names():
    async with minutely() as cluster:
        with pytest.raises(InvalidArgument, match="1 to 63 of a-z"):
            await export(cluster, "Billing")
        with pytest.raises(InvalidArgument, match="1 to 63 of a-z"):
            await cluster.client.get_usage("Billing")


async def test_the_command_resumes_from_its_cursor_file_and_reports_a_gap(tmp_path):
    async def run(*options):
        result = await cli(cluster, "run", "export", "a/", *options)
        times = [json.loads(line)["nominalTime"][14:16] for line in result.stdout.splitlines()]
        return result.exit_code, times, result.stderr

    saved = "--cursor-file", str(tmp_path / "cursor")
    async with minutely() as cluster:
        await create(cluster, "a/j", keep_runs=2)
        await cluster.advance("3m")
        assert await run(*saved) == (0, ["02", "03"], "")
        assert await run(*saved) == (0, [], "")
        printed = (await run())[2].split()[-1]
        await cluster.advance("1m")
        assert await run(*saved) == (0, ["04"], "")
        assert (await run("--cursor", printed))[:2] == (0, ["04"])
        await cluster.advance("3m")
        code, times, notes = await run(*saved)
        assert (code, times, notes[:4]) == (4, ["06", "07"], "gap:")
        assert await run(*saved) == (0, [], "")

        assert (await run("--cursor-file", str(tmp_path / "no" / "cursor")))[:2] == (2, [])
        (tmp_path / "damaged").write_bytes(b"abc\xe9")
        assert (await run("--cursor-file", str(tmp_path / "damaged")))[:2] == (2, [])
        assert (await run("--cursor", printed, *saved))[:2] == (2, [])
        (tmp_path / "cursor").write_text("my notes\n")
        assert (await run(*saved))[:2] == (2, [])
        assert (tmp_path / "cursor").read_text() == "my notes\n"
