"""The dashboard and the command line show each run under its scheduled time."""

import re
from datetime import UTC, datetime

import pytest

from tests.support.dashboard import Pages, dashboard
from tocsin import Cron, Param, Permanent, RunState, Worker

FIRST, LAST = datetime(2025, 2, 20, tzinfo=UTC), datetime(2025, 2, 23, tzinfo=UTC)
FAILED_RUN = "data/ingest/20250221T060000Z~fill"


class Site(Pages):
    async def backfill(self, **options):
        await self.client.backfill(
            "data/ingest", FIRST, LAST, again=True, request_id="fill", **options
        )
        await self.cluster.advance(30)


@pytest.fixture
async def site(monkeypatch):
    """Two new jobs. The first fails for February 21."""
    async with dashboard(monkeypatch, "2025-03-01T00:30:00Z") as (cluster, url):
        site, worker = Site(cluster, url), Worker()

        @worker.handler
        def work(ctx, region=""):
            if ctx.job == "data/ingest" and ctx.nominal_time.day == 21:
                raise Permanent("no input")

        await cluster.serve(worker)
        region = Param("region", default="eu")
        await site.create("data/ingest", schedules=[Cron("0 6 * * *")], params=[region])
        await site.create("data/report", schedules=[Cron("0 12 * * *")], needs=["ingest"])
        yield site


async def test_a_run_is_titled_by_its_scheduled_time_and_parameters(site):
    await site.backfill()
    page = await site.page(f"/runs/{FAILED_RUN}")
    assert "<h1>Run of Feb 21 2025, 06:00:00 " in page
    assert "<title>data/ingest, Feb 21 2025, 06:00:00 " in page
    for path in ("/jobs/data/ingest", "/runs"):
        rows = re.findall(r"(?s)<tr>.*?</tr>", await site.page(path))
        (row,) = (row for row in rows if FAILED_RUN in row)
        assert "Feb 21 2025, 06:00:00" in row
        assert "region=eu" in row


async def test_run_list_shows_the_scheduled_time_and_parameters(site):
    await site.backfill()
    lines = site.tocsin("run list data/ingest").stdout.splitlines()
    (line,) = (line for line in lines if line.startswith(FAILED_RUN))
    assert line[lines[0].index("FOR") :].startswith("2025-02-21 06:00:00Z")
    assert line[lines[0].index("PARAMS") :].startswith("region=eu")


async def test_the_timeline_has_backfilled_times_from_before_the_job_existed(site):
    await site.backfill()
    await site.cluster.advance("6h")
    titles = r'data-swap title="(\w+ \d+) 2025, 06:00:00: (\w+)'
    assert re.findall(titles, await site.page("/jobs/data/ingest")) == [
        ("Feb 20", "Succeeded"),
        ("Feb 21", "Failed"),
        ("Feb 22", "Succeeded"),
        ("Mar 1", "Succeeded"),
    ]
    earlier = await site.page("/jobs/data/ingest?before=2025-02-21T06:00:00Z")
    assert re.findall(titles, earlier) == [("Feb 20", "Succeeded")]


async def test_explain_finds_a_backfilled_time_from_before_the_job_existed(site):
    await site.backfill()
    (found,) = await site.client.explain("data/ingest", datetime(2025, 2, 21, 6, tzinfo=UTC))
    assert (found.is_nominal, found.run, found.result) == (True, FAILED_RUN, RunState.FAILED)
    assert "no input" in site.tocsin("job explain data/ingest 2025-02-21T06:00Z").stdout
    (found,) = await site.client.explain("data/ingest", datetime(2025, 2, 19, 6, tzinfo=UTC))
    assert (found.is_nominal, found.run) == (False, "")


@pytest.mark.parametrize("downstream", [False, True])
async def test_a_backfill_reports_its_failures(site, downstream):
    await site.backfill(downstream=downstream)
    assert (await site.client.get_backfill("data/ingest")).failed_count == 1
    assert "1 failed or cancelled" in await site.page("/jobs/data/ingest")


async def test_each_cell_of_the_grid_opens_what_is_behind_it(site):
    await site.backfill(downstream=True)
    await site.create("data/often", schedules=[Cron("0 1-3 * * *")])
    await site.create("data/merged", schedules=[Cron("0 1-3 * * *")])
    await site.create("data/skipped", schedules=[Cron("0 1-3 * * *")])
    for name in ("merged", "skipped"):
        await site.client.pause_job(f"data/{name}", hold=False)
    await site.cluster.advance("3h")
    for name in ("merged", "skipped"):
        await site.client.resume_job(f"data/{name}", skip=name == "skipped")
    await site.cluster.advance(5)
    cells = re.findall(r'class="cell \w+" href="(.*?)" title="(.*?)"', await site.page("/grid"))
    links = {title: link for link, title in cells}
    assert links["ingest, Fri Feb 21: Failed"] == f"/runs/{FAILED_RUN}"
    assert links["report, Fri Feb 21: Blocked"] == "/runs/data/report/20250221T120000Z~fill"
    merged = "merged, Sat Mar 1: Covered, 3 of 3 done, 1 run covering 3 times"
    assert links[merged].startswith("/runs/data/merged/")
    runs = await site.page(links["often, Sat Mar 1: Succeeded, 3 of 3 done"])
    assert len(set(re.findall(r'href="/runs/(data/.*?)"', runs))) == 3
    why = await site.page(links["skipped, Sat Mar 1: Skipped, 0 of 3 done"])
    assert "skipped: the job was paused" in why

    hours = await site.page("/grid?job=data/report&by=hour&from=2025-02-21&to=2025-02-21")
    assert re.findall(r'aria-label="Feb 21, (.*?)"', hours) == ["06:00: Failed", "12:00: Blocked"]
    assert "at most 168 days" in await site.page("/grid?namespace=data&from=2020-01-01")
    assert "years 1971" in await site.page("/grid?namespace=data&to=9999-12-31")
    assert "has no jobs" in await site.page("/grid?namespace=none")
    await site.page("/grid?job=data/absent", status=404)
