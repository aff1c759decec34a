"""The grid of jobs by period."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest

from tests.support.pipeline import Pipeline, day
from tocsin import Cron, Job, Notify
from tocsin.calendar import Calendar, CalendarDates
from tocsin.errors import InvalidArgument, NotFound
from tocsin.testing import Cluster
from tocsin_node.service.overview import _job_grid


@pytest.fixture
async def p():
    async with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster:
        pipeline = Pipeline(cluster)
        await pipeline.serve()
        yield pipeline


async def cells(p, name, *times, **options):
    found = await p.client.job_grid(name, *times, **options)
    return {row.job.partition("/")[2]: row.cells for row in found.rows}


async def states(p, name, *times, **options):
    found = await cells(p, name, *times, **options)
    return {job: [cell.state for cell in row] for job, row in found.items()}


async def test_a_pipeline_shows_the_worst_state_of_each_day_in_dependency_order(p):
    await p.job("z-ingest", "0 */6 * * *", keep_runs=2)
    await p.job("orders", "0 0 * * *", "z-ingest")
    await p.job("visits", "0 0 * * *", "z-ingest")
    await p.job("other", "0 12 * * *")
    await p.client.apply_job(Job(name="mail", handler="step", after=["orders"]))
    await p.client.apply_job(Job(name="ops", handler="none", notify=Notify(jobs=["other"])))
    p.broken.add("z-ingest 02 12:00")
    await p.to("03 07:00")
    assert list((await states(p, "orders", day(1))).items()) == [
        ("z-ingest", ["succeeded", "failed", "succeeded"]),
        ("orders", ["", "succeeded", "waiting"]),
        ("visits", ["", "succeeded", "waiting"]),
        ("mail", ["", "succeeded", ""]),
    ]
    found = await cells(p, "default/", day(1))
    assert list(found) == ["z-ingest", "orders", "visits", "mail", "other"]
    counts = [(cell.succeeded_count, cell.count) for cell in found["z-ingest"]]
    assert counts == [(3, 3), (3, 4), (2, 2)]
    failed = found["z-ingest"][1]
    assert (failed.time, failed.run) == (day(2, 12), "default/z-ingest/20270302T120000Z")
    assert (found["orders"][2].blocked, found["orders"][2].blocked_by) == (True, failed.run)

    # A trigger does not stand in for a scheduled time.
    await p.client.trigger("other")
    await p.client.trigger("mail")
    await p.cluster.advance(5)
    assert await cells(p, "default/", day(1)) == found


async def test_a_failed_backfill_blocks_the_job_after_it(p):
    await p.to("03 07:00")
    await p.job("bill", "0 2 * * *")
    await p.client.apply_job(Job(name="report", handler="step", after=["bill"]))
    p.broken.add("bill 02 02:00")
    await p.client.backfill("bill", day(1), again=True)
    await p.cluster.advance(30)
    found = await cells(p, "bill", day(1))
    assert [cell.state for cell in found["report"]] == ["succeeded", "", "succeeded"]
    assert [cell.blocked_by for cell in found["report"]] == ["", found["bill"][1].run, ""]


async def test_a_time_without_a_run_of_its_own_is_never_a_success(p):
    dates = [CalendarDates(first=day(1).date())]
    await p.client.apply_calendar(Calendar(name="holiday", dates=dates))
    for name in ("merged", "skipped", "paused"):
        await p.job(name, "0 * * * *", keep_runs=1)
    await p.job("missed", "0 * * * *", misfire_policy="SKIP")
    await p.job("closed", "0 * * * *", exclusions=["holiday"])
    await p.to("01 01:30")
    for name in ("merged", "skipped", "paused", "missed", "closed"):
        await p.client.pause_job(name, hold=False)
    await p.to("01 04:30")
    for name in ("merged", "skipped", "missed", "closed"):
        await p.client.resume_job(name, skip=name in ("skipped", "closed"))
    await p.to("01 05:30")
    assert await states(p, "default/", day(1, 1), period="hour") == {
        "closed": ["excluded"] * 5,
        "merged": ["succeeded", *["covered"] * 3, "succeeded"],
        "missed": ["succeeded", *["missed"] * 3, "succeeded"],
        "paused": ["succeeded", *["paused"] * 4],
        "skipped": ["succeeded", *["skipped"] * 3, "succeeded"],
    }
    (merged,) = (await cells(p, "merged", day(1)))["merged"]
    assert (merged.state, merged.covering_run_count, merged.covered_count) == ("covered", 1, 3)

    p.broken.add("skipped 01 03:00")
    await p.client.backfill("skipped", day(1, 2), day(1, 3))
    await p.cluster.advance(5)
    assert await states(p, "skipped", day(1, 2), day(1, 4), period="hour") == {
        "skipped": ["succeeded", "failed", "skipped"]
    }


async def test_backfills_from_before_the_jobs_existed_outlive_their_runs(p):
    await p.job("ingest", "0 1 * * *", keep_runs=1)
    await p.job("report", "0 2 * * *", "ingest", keep_runs=1)
    await p.to("01 03:00")
    first = datetime(2027, 2, 24, tzinfo=UTC)
    p.broken.add("ingest 26 01:00")
    end = first + timedelta(days=4)
    await p.client.backfill("ingest", first, end, again=True, downstream=True)
    await p.cluster.advance(30)
    done = "succeeded"
    assert await states(p, "report", first) == {
        "ingest": [done, done, "failed", done, "", done],
        "report": [done, done, "waiting", done, "", done],
    }


async def test_a_count_that_is_cut_short_hides_no_failure(p, monkeypatch):
    monkeypatch.setattr(_job_grid, "COUNTED_MAX", 2)
    await p.job("often", "0 * * * *")
    p.broken.add("often 01 07:00")
    await p.to("01 08:30")
    (cell,) = (await cells(p, "often", day(1)))["often"]
    assert (cell.state, cell.time, cell.truncated) == ("failed", day(1, 7), True)


@pytest.mark.parametrize(
    ("zone", "period", "start", "hours"),
    [
        ("Europe/Berlin", "day", "2026-03-27T23:00Z", [24, 23, 24]),
        ("Europe/Berlin", "day", "2026-10-23T22:00Z", [24, 25, 24]),
        ("Europe/Berlin", "hour", "2026-10-24T23:00Z", [1, 1, 1, 1]),
        ("America/Santiago", "day", "2026-09-05T04:00Z", [24, 23, 24]),  # midnight is skipped
        ("America/Havana", "day", "2024-11-02T04:00Z", [24, 25, 24]),  # midnight is repeated
        ("Asia/Kolkata", "hour", "2026-10-24T23:30Z", [1, 1]),
    ],
)
async def test_columns_follow_the_local_clock(p, zone, period, start, hours):
    first = datetime.fromisoformat(start)
    last = first + timedelta(hours=sum(hours), seconds=-1)
    found = await p.client.job_grid("none/", first, last, period=period, time_zone=zone)
    bounds = [*found.column_time, found.end_time]
    assert bounds[0] == first
    assert [(end - begin) / timedelta(hours=1) for begin, end in pairwise(bounds)] == hours


async def test_limits(p, monkeypatch):
    monkeypatch.setattr("tocsin.client._graph.GRID_PAGE_SIZE", 2)
    await p.job("a", "0 1 * * *")
    for name in "bcde":
        await p.job(name, "0 1 * * *", "a")
    await p.client.apply_job(Job(name="default2/a", handler="step", schedules=[Cron("0 1 * * *")]))
    for name, most, jobs, truncated in [
        ("default/", 9, "abcde", False),
        ("default/", 3, "abc", True),
        ("e", 2, "ae", True),
    ]:
        found = await p.client.job_grid(name, max_jobs=most)
        assert ("".join(row.job[-1] for row in found.rows), found.truncated) == (jobs, truncated)
        assert {len(row.cells) for row in found.rows} == {30}
    assert len((await p.client.job_grid("a", day(1) - timedelta(days=167))).column_time) == 168
    for options, message in [
        ({"from_time": day(1) - timedelta(days=168)}, "at most 168 days"),
        ({"from_time": day(2)}, "starts after its end"),
        ({"to_time": datetime(9999, 12, 31, tzinfo=UTC)}, "years 1971 to 9997"),
        ({"period": "week"}, "day or hour"),
        ({"time_zone": "Mars/Olympus"}, "IANA name"),
        ({"max_jobs": -1}, "max_jobs"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            await p.client.job_grid("a", **options)
    with pytest.raises(NotFound):
        await p.client.job_grid("absent")
