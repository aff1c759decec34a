"""Runs that only the archive has, as the client sees them on virtual time."""

import random
from datetime import timedelta

import pytest

from tests.support.searches import allow_queries
from tocsin import Cron, FailedPrecondition, InvalidArgument, Job, NotFound, Permanent, Worker
from tocsin.client import _history, _runs
from tocsin.errors import ResultUnavailable
from tocsin.testing import Cluster
from tocsin.v1 import overview_pb2
from tocsin_node.archive import reading
from tocsin_node.archive.archive import Archive
from tocsin_node.archive.records import Coverage, Unavailable
from tocsin_node.embedded import cluster as embedded
from tocsin_node.service.history import export, runs

ON = "\narchive: {enabled: true}"


@pytest.fixture
def settings():
    return ON


@pytest.fixture
async def cluster(monkeypatch, settings):
    parse = embedded.parse
    monkeypatch.setattr(embedded, "parse", lambda text, **more: parse(text + settings, **more))
    worker = Worker()

    @worker.handler
    async def work(ctx, fail=False, text="done"):
        if fail:
            raise Permanent("no")
        return text

    async with Cluster.embedded(now="2026-11-01T12:00:00Z") as found:
        await found.serve(worker)
        await found.client.create_job(job("red/a"))
        yield found


def job(name, **fields):
    return Job(name=name, handler="work", **{"keep_runs": 1, "payload": b"{}"} | fields)


async def ran(cluster, name="red/a", key=None, **args):
    run = await cluster.client.trigger(name, key=key, args=args or None)
    await cluster.advance(1)
    return run.name


async def listed(cluster, *arguments, **options):
    found = cluster.client.list_runs(*arguments, with_archived=True, **options)
    return [run.name async for run in found]


async def exported(cluster, *arguments):
    pages = [page async for page in cluster.client.export_runs(*arguments, with_archived=True)]
    return [run.name for page in pages for run in page.runs], pages


async def overview(cluster, method, **fields):
    request = getattr(overview_pb2, f"{method}Request")(with_archived=True, **fields)
    return await cluster.client._pool.call(lambda s: getattr(s.overview, method), request, within=9)


async def test_an_evicted_run_keeps_its_listing_and_its_listed_parts(cluster):
    async def bill(ctx):
        if ctx.part == "bob":
            raise Permanent("no")

    worker = Worker()
    worker.add_handler("bill", bill, parts=lambda: ["ann", "bob"])
    await cluster.serve(worker)
    await cluster.client.create_job(Job(name="red/b", handler="bill", parts=["_list"], keep_runs=1))
    first = await ran(cluster, "red/b")
    await cluster.client.dismiss("red/b")  # A listed run is not evicted.
    await ran(cluster, "red/b")
    run = await cluster.client.get_run(first, with_archived=True)
    assert run.archived
    assert (run.children.count, run.children.failed, run.children.listing) == (2, ("bob",), False)
    children = await listed(cluster, "red/b", filter=f"parent={first}")
    assert sorted(children) == [f"{first}@{part}" for part in ("_list", "ann", "bob")]


def covering(monkeypatch, since_ms=0, gaps=()):
    async def coverage(*_):
        return Coverage(since_ms, since_ms, list(gaps))

    monkeypatch.setattr(Archive, "coverage", coverage)


async def test_an_evicted_run_reads_as_it_did_in_memory(cluster):
    client = cluster.client
    await client.apply_job(job("red/a", payload=b'{"text": "old"}'))
    live = await client.get_run(await ran(cluster, key="k"))
    await client.apply_job(job("red/a"))
    await ran(cluster)
    in_memory = {"with_archived": False}
    for call in (
        client.get_run(live.name, **in_memory),
        client.get_by_key("red/a", "k", **in_memory),
    ):
        with pytest.raises(NotFound):
            await call
    found = await client.get_by_key("red/a", "k", with_archived=True)
    assert (found, found.archived, found.payload) == (live, True, b'{"text": "old"}')
    newer = await ran(cluster, key="k")
    await ran(cluster)
    assert (await client.get_run(live.name, with_archived=True)).superseded
    assert (await client.get_by_key("red/a", "k", with_archived=True)).name == newer


@pytest.mark.parametrize("settings", [ON + "\nlimits: {run_retention: 1h}"], ids=["1h"])
async def test_the_archive_supplies_an_output_that_memory_has_erased(cluster):
    name = await ran(cluster, text="kept")
    await cluster.advance("2h")
    await cluster.client.create_job(job("red/b"))
    await ran(cluster, "red/b")
    await cluster.advance("2h")
    erased = await cluster.client.get_run(name, with_archived=False)
    assert erased.erased
    with pytest.raises(ResultUnavailable, match="erased"):
        _ = erased.result_json
    found = await cluster.client.get_run(name, with_archived=True)
    assert (found.result_json, found.archived) == ("kept", False)


@pytest.mark.parametrize("seed", range(2))
async def test_lists_and_exports_are_the_same_after_eviction(cluster, monkeypatch, seed):
    client, rng, names = cluster.client, random.Random(seed), ["red/a", "red/b", "red-x/c"]
    shapes = [{}, {"parts": 2}, {"schedules": [Cron("* * * * *")], "labels": {"t": "' OR 1=1 --"}}]
    for name, shape in zip(names, shapes, strict=True):
        await client.apply_job(job(name, keep_runs=100, **shape))
    parent = await ran(cluster, "red/b")
    for _ in range(10):
        for name in rng.sample(names, 2):
            key = rng.choice(["%", "k", "'; DROP TABLE runs; --"])
            await client.trigger(name, key=key, args={"fail": rng.random() < 0.3})
        await cluster.advance(20)
    filters = [
        *("", "state=FAILED", "state=SUCCEEDED child=any", "key=%", "job=red/b", "namespace=red"),
        *('key="\'; DROP TABLE runs; --"', 'label.t="\' OR 1=1 --"', f"parent={parent}", "text=%"),
        *(f"{t}{op}2026-11-01T12:02Z" for t in ("created", "ended", "nominal") for op in "<>"),
    ]
    end = f" created<{cluster.now.isoformat()}"
    cases = [(scope, terms + end) for scope in ("", "red", "red/a") for terms in filters]
    before = {case: [run.name async for run in client.list_runs(*case)] for case in cases}
    assert all(before["", terms + end] for terms in filters)
    ends = [run.name async for page in client.export_runs("red") for run in page.runs]
    for name, shape in zip(names, shapes, strict=True):
        await client.apply_job(job(name, keep_runs=2, **shape))
        await client.dismiss(name)
        await ran(cluster, name)
    assert len([run async for run in client.list_runs()]) <= 6
    monkeypatch.setattr(_runs, "PAGE_SIZE", 3 + seed)
    monkeypatch.setattr(export, "SCANNED_MAX", 7)
    monkeypatch.setattr(*[(runs, "ROWS_MAX", 2), (reading, "BATCH_BYTES", 900)][seed])
    assert {case: await listed(cluster, *case) for case in cases} == before
    assert (await exported(cluster, "red", end))[0] == ends


async def test_an_export_resumes_and_reports_what_expired(cluster, monkeypatch):
    first = [await ran(cluster) for _ in range(3)]
    names, pages = await exported(cluster)
    assert (names, pages[-1].gap) == (first, False)
    later, cursor = [await ran(cluster) for _ in range(3)], pages[-1].cursor
    assert (await exported(cluster, "", "", cursor))[0] == later
    with pytest.raises(InvalidArgument):
        await anext(cluster.client.export_runs("", "", cursor))
    covering(monkeypatch, int(cluster.now.timestamp() * 1000))
    assert (await exported(cluster, "", "", cursor))[1][0].gap


async def test_an_archived_run_is_not_retried(cluster):
    old = await ran(cluster, fail=True)
    await cluster.client.dismiss("red/a")
    await ran(cluster, fail=True)
    archived, unknown = await cluster.client.retry_runs([old, "red/a/manual-x"], check=False)
    assert archived.reason == unknown.reason == "RUN_NOT_FOUND"
    assert ("job repair" in archived.message, "job repair" in unknown.message) == (True, False)
    assert (await cluster.client.retry_matching("state=FAILED")).matched_count == 1


async def test_a_recreated_job_has_none_of_the_old_runs(cluster):
    old = await ran(cluster, key="k")
    await ran(cluster)
    assert old in await listed(cluster)
    await cluster.client.delete_job("red/a", keep_archived_runs=False)
    await cluster.client.create_job(job("red/a"))
    assert await listed(cluster) == (await exported(cluster))[0] == []
    with pytest.raises(NotFound):
        await cluster.client.get_run(old, with_archived=True)


async def test_grids_and_durations_include_archived_runs(cluster):
    client = cluster.client
    await client.apply_job(job("red/a", schedules=[Cron("0 * * * *")]))
    await client.apply_job(job("red/b", after=["red/a"]))
    await cluster.advance("3h1m")
    for flag, count in (False, 1), (True, 3):
        for row in (await client.job_grid("red/a", period="hour", with_archived=flag)).rows:
            linked = [cell.run for cell in reversed(row.cells) if cell.run]
            assert (linked, len(linked)) == ((await listed(cluster, row.job))[:count], count)
    for period, count in (None, 3), (timedelta(hours=2), 2):
        groups = (await overview(cluster, "GetDurations", name="red/a", period=period)).groups
        names = [group.longest_run for group in reversed(groups)]
        assert names == (await listed(cluster, "red/a"))[:count]


async def test_memory_answers_while_the_archive_fails(cluster, monkeypatch):
    old, new = await ran(cluster), await ran(cluster)

    async def read(*_, **__):
        raise Unavailable("/private/path")

    monkeypatch.setattr(Archive, "read", read)
    reaches = []
    assert await listed(cluster, on_reach=reaches.append) == [new]
    assert reaches[0].problem
    assert "private" not in reaches[0].problem
    with pytest.raises(NotFound) as missing:
        await cluster.client.get_run(old, with_archived=True)
    assert missing.value.metadata["archive"] == "incomplete"
    for call in exported(cluster), cluster.client.jobs_as_of("red", cluster.now):
        with pytest.raises(FailedPrecondition) as refused:
            await call
        assert refused.value.reason == "ARCHIVE_UNAVAILABLE"


@pytest.mark.parametrize("settings", [""])
async def test_memory_answers_without_an_archive(cluster):
    _, new = await ran(cluster), await ran(cluster)
    assert await listed(cluster, on_reach=pytest.fail) == [new]
    with pytest.raises(FailedPrecondition) as refused:
        await anext(cluster.client.job_history("red/a"))
    assert refused.value.reason == "ARCHIVE_OFF"


async def test_a_gap_is_never_taken_for_an_answer(cluster, monkeypatch):
    old = await ran(cluster, key="k")
    time = cluster.now
    time_ms = int(time.timestamp() * 1000)
    await ran(cluster)
    for coverage in {"since_ms": time_ms + 5}, {"gaps": [(time_ms - 5, time_ms + 5)]}:
        covering(monkeypatch, **coverage)
        with pytest.raises(FailedPrecondition) as refused:
            await cluster.client.jobs_as_of("red", time)
        assert refused.value.reason == "ARCHIVE_INCOMPLETE"
    with pytest.raises(NotFound, match=old):
        await cluster.client.get_by_key("red/a", "k", with_archived=True)
    with pytest.raises(InvalidArgument):
        await cluster.client.jobs_as_of("red", cluster.now + timedelta(hours=1))


async def test_every_past_state_of_a_namespace_can_be_read(cluster, monkeypatch):
    monkeypatch.setattr(_history, "PAGE_SIZE", 2)
    client, rng, present, past = cluster.client, random.Random(1), {"red/a": ""}, {}
    await client.create_job(job("red-x/a"))
    kinds = ["created"]
    for step in range(30):
        name = rng.choice(["red/a", "red/a-b", "red/a.b", "red/z"])
        kind = rng.choice(["updated", "deleted"]) if name in present else "created"
        kinds += [kind] * (name == "red/a")
        if kind == "deleted":
            await client.delete_job(name, keep_archived_runs=False)
            del present[name]
        else:
            present[name] = (
                await client.apply_job(job(name, description=str(step)))
            ).job.description
        await cluster.advance(1)
        past[cluster.now] = sorted(present.items())
        await cluster.advance(1)
    for time, jobs in past.items():
        assert [(j.name, j.description) for j in await client.jobs_as_of("red", time)] == jobs
    assert [change.kind async for change in client.job_history("red/a")] == kinds[::-1]


async def test_a_slow_search_continues_on_the_next_page(cluster, monkeypatch):
    names, reaches = [await ran(cluster) for _ in range(6)], []
    monkeypatch.setattr(runs, "ROWS_MAX", 2)
    allow_queries(monkeypatch, 2)
    assert await listed(cluster, on_reach=reaches.append) == names[::-1]
    assert await listed(cluster, "", "queue=other", on_reach=reaches.append) == []
    assert len(reaches) > 4
    assert not any(each.problem for each in reaches)


async def test_a_search_that_cannot_advance_ends_with_a_warning(cluster, monkeypatch):
    _, new, reaches = await ran(cluster), await ran(cluster), []
    allow_queries(monkeypatch, 0)
    assert await listed(cluster, on_reach=reaches.append) == [new]
    assert "time limit" in reaches[-1].problem


async def test_a_damaged_record_does_not_fail_a_list(cluster, monkeypatch):
    _, new, reaches, decode = await ran(cluster), await ran(cluster), [], runs.decode_run
    monkeypatch.setattr(runs, "decode_run", lambda record: decode(record[:-9]))
    assert await listed(cluster, on_reach=reaches.append) == [new]
    assert reaches[0].problem


@pytest.mark.parametrize("settings", [ON + "\nlimits: {finished_runs: 2}"], ids=["few"])
async def test_archived_children_open_from_their_grid_with_the_parents_input(cluster):
    await cluster.client.apply_job(job("red/a", parts=4))
    parent = await ran(cluster, text="given")
    await cluster.advance("2m")
    grid = await overview(cluster, "GetChildGrid", name="red/a")
    assert [row.cells[0].stored for row in grid.rows] == [True] * 4
    child = await cluster.client.get_run(f"{parent}@0", with_archived=True)
    assert (child.archived, b"given" in child.payload) == (True, True)
