"""OverviewService, compared with what the scheduler really does on a virtual clock."""

import asyncio
from collections import Counter
from datetime import UTC, timedelta
from types import SimpleNamespace

import pytest

from tocsin import Calendar, Cron, Every, Job, OnExcluded, OverlapPolicy, Permanent, Worker
from tocsin.testing import Cluster
from tocsin.v1 import job_pb2, overview_pb2, overview_pb2_grpc
from tocsin_node.service import _scans
from tocsin_node.service.overview import service


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-03-13T20:00:10Z") as found:  # before DST in New York
        yield found


async def ask(cluster, method, **fields):
    return await cluster.client._pool.call(
        lambda stubs: getattr(overview_pb2_grpc.OverviewServiceStub(stubs.channel), method),
        getattr(overview_pb2, f"{method}Request")(**fields),
        within=10,
    )


async def create(cluster, name, *schedules, **fields):
    await cluster.client.apply_job(Job(name=name, handler="h", schedules=schedules, **fields))


async def test_the_forecast_matches_the_runs_that_follow(cluster):
    await cluster.client.apply_calendar(Calendar(name="a/night", crons=["* 0-5 * * *"]))
    hourly, night = Cron("0 * * * *"), {"exclusions": ["a/night"]}
    jobs = {
        "dst": ([Cron("30 2 * * *", time_zone="America/New_York")], {}),
        "both": ([hourly, Every("100m")], {}),
        "jitter": ([Cron("40 0 */3 * * *")], {"jitter": timedelta(hours=4)}),
        "limited": ([hourly], {"max_runs": 3}),
        "skipped": ([hourly], night),
        "moved": ([hourly], {**night, "on_excluded": OnExcluded.NEXT, "catchup_limit": 4}),
    }
    for queue, (schedules, fields) in jobs.items():
        for number in range(3):
            options = {"queue": queue, "overlap_policy": OverlapPolicy.ALLOW, **fields}
            await create(cluster, f"a/{queue}{number}", *schedules, **options)
    await cluster.client.pause_job("a/both0", hold=False)
    forecast = await ask(cluster, "GetForecast")
    start = forecast.start_time.ToDatetime(UTC)
    await cluster.advance(start + timedelta(days=1, seconds=-1))
    runs = await cluster.runs("a/")
    actual = Counter((run.queue, (run.due_time - start) // timedelta(minutes=1)) for run in runs)
    loads = forecast.queues
    assert {(q.queue, at): n for q in loads for at, n in enumerate(q.counts) if n} == actual
    assert sum(forecast.counts) == len(runs) > 200
    assert forecast.peaks[0].time.ToJsonString() == "2027-03-14T06:00:00Z"


async def test_the_timeline_has_each_occurrence_once_across_edits_and_pages(cluster):
    await create(cluster, "a/j", Cron("*/10 * * * *"))
    await cluster.advance("1h")
    await create(cluster, "a/j", Cron("*/30 * * * *"))
    await cluster.advance("1h")
    entries, before = [], None
    for has_earlier in (True, True, False):
        page = await ask(cluster, "GetTimeline", name="a/j", page_size=3, before_time=before)
        assert page.has_earlier == has_earlier
        entries += page.entries
        before = entries[-1].range.from_time
    times = " ".join(entry.range.from_time.ToJsonString()[11:16] for entry in entries)
    assert times == "22:00 21:30 21:00 20:50 20:40 20:30 20:20 20:10"
    assert (entries[-1].run.late, entries[-1].run.lateness.seconds) == (True, 6610)
    assert entries[-3].range.outcome == job_pb2.OCCURRENCE_OUTCOME_COALESCED


async def test_the_overview_counts_results_and_a_search_finds_the_undone_jobs(cluster):
    worker, errors = Worker(), {"a": "port 1", "b": "port 22", "c": "disk", "d": "once"}

    @worker.handler
    def h(ctx, name):
        if name in errors:
            raise Permanent(errors[name])

    await cluster.serve(worker)
    for name in errors:
        await create(cluster, name, Every("1h"), payload=Job.json(name=name))
    await create(cluster, "stuck", Every("100m"), queue="unserved")
    await cluster.advance("61m")
    del errors["d"]
    await cluster.advance("1h")
    found = await ask(cluster, "GetOverview")
    assert (found.job_count, found.late_count) == (5, 1)
    assert [(h.succeeded_count, h.failed_count) for h in found.hours[-2:]] == [(0, 4), (1, 3)]
    assert len((await ask(cluster, "SearchJobs", filter="problem=undone")).matches) == 3


@pytest.mark.parametrize("search_ms", [-1, 2000])
async def test_search_pages_through_names_descriptions_and_labels(cluster, monkeypatch, search_ms):
    monkeypatch.setattr(service, "SEARCH_MS", search_ms)
    monkeypatch.setattr("tocsin_node.service.job_scope.NAMES_PER_STEP", 2)
    for name in ("a-b/tax", "a/other", "a/tax", "ab/tax"):
        await create(cluster, name)
    await create(cluster, "a/x", description="File TAXES")
    await create(cluster, "a/y", labels={"team": "tax"})
    names, token = [], None
    while token != "":
        page = await ask(
            cluster, "SearchJobs", parent="a", query="Tax", page_size=1, page_token=token
        )
        names, token = names + [match.job.name for match in page.matches], page.next_page_token
    assert names == ["a/tax", "a/x", "a/y"]


async def test_a_slow_scan_is_shared_and_repeated_in_the_background():
    clock = SimpleNamespace(now=0, scans=0, elapsed_ms=lambda: clock.now)
    scans = _scans.Scans(clock)

    async def compute():
        clock.now, clock.scans = clock.now + 500, clock.scans + 1
        return overview_pb2.GetOverviewResponse(job_count=clock.scans)

    (first,) = set(await asyncio.gather(*(scans.result("k", compute) for _ in range(10))))
    for pause_ms, count in ((9_000, 1), (2_000, 2)):
        clock.now += pause_ms
        assert await scans.result("k", compute) == first
        await asyncio.sleep(0)
        assert clock.scans == count
    assert await scans.result("k", compute) != first


async def test_a_caller_waits_for_a_new_scan_if_the_result_expired_long_ago():
    clock = SimpleNamespace(now=0, elapsed_ms=lambda: clock.now)
    scans = _scans.Scans(clock)

    async def compute():
        clock.now += 30
        return overview_pb2.GetOverviewResponse(job_count=clock.now)

    first = await scans.result("k", compute)
    clock.now += 2_000
    assert await scans.result("k", compute) != first
