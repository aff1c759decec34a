"""The grid of jobs by day, and the repair of a pipeline from it."""

import os
from datetime import UTC, datetime, timedelta

import pytest
from playwright.async_api import expect

from tests.support.dashboard import dashboard
from tests.support.old_repairs import begin_old_repair
from tocsin import Cron, Job, Need, Permanent, Worker

DAILY = [Cron("0 6 * * *")]
CLICKS_MAX = 6


@pytest.fixture
async def served(page, monkeypatch):
    """A cluster whose runs fail if their job and day are in `broken`."""
    async with dashboard(monkeypatch, "2025-03-01T00:30:00Z") as (cluster, url):
        worker, broken = Worker(slots=16), set()

        @worker.handler
        def step(ctx):
            if (ctx.job.partition("/")[2], ctx.nominal_time.day) in broken:
                raise Permanent("warehouse-db:5432 refused the connection")

        await cluster.serve(worker)
        yield cluster, url, broken
        await page.goto("about:blank")


@pytest.fixture
def look(page, inspect):
    """Inspects the page, and also saves it in the themes that `inspect` leaves out."""

    async def check(name):
        await page.wait_for_load_state()
        if folder := os.environ.get("TOCSIN_SCREENSHOTS"):
            for screen, width, scheme in (("phone", 390, "light"), ("desktop", 1360, "dark")):
                await page.set_viewport_size({"width": width, "height": 880})
                await page.emulate_media(color_scheme=scheme)
                await page.screenshot(path=f"{folder}/{name}-{screen}-{scheme}.png", full_page=True)
        await inspect(name)

    return check


async def create(cluster, name, *needs, schedules=DAILY, **options):
    job = Job(name=name, handler="step", schedules=schedules, needs=needs, **options)
    await cluster.client.apply_job(job)


async def test_a_month_with_three_failures_is_repaired_from_the_overview(served, page, look):
    (cluster, url, broken), clicks = served, []
    cells, panel = page.locator("#job-grid td .cell"), page.locator("#confirm")

    async def click(name, role="link"):
        clicks.append(name)
        await page.get_by_role(role, name=name, exact=True).click()

    await create(cluster, "data/ingest", schedules=[Cron("0 2,4 * * *")])
    await create(cluster, "data/orders", "ingest")
    await create(cluster, "data/visits", "ingest")
    await create(cluster, "data/report", "orders", "visits")
    await create(cluster, "ops/backup")
    broken.add(("ingest", 8))
    await cluster.advance("14d")
    await cluster.client.pause_job("data/visits", hold=False)
    await cluster.advance("2d")
    await cluster.client.resume_job("data/visits", skip=True)
    await cluster.advance("13d")
    await cluster.client.pause_queue("default")
    await cluster.advance("3h")
    await cluster.client.cancel_runs(["data/ingest/20250330T020000Z"])
    await cluster.client.resume_queue("default")
    await cluster.advance("5h")

    await page.goto(url)
    await click("Grid")
    await click("data · 4 jobs")
    await expect(cells).to_have_count(4 * 30)
    counts = {"failed": 1, "upstream_unmet": 5, "skipped": 2, "cancelled": 1, "blocked": 3}
    for state, count in counts.items():
        await expect(page.locator(f"#job-grid td .{state}")).to_have_count(count)
    await look("grid-4")

    broken.clear()
    await click("Repair this period", "button")
    await expect(panel).to_contain_text("with their usual keys")
    await look("grid-4-plan")
    await click("Confirm", "button")
    await expect(page.locator("#toast")).to_have_text("Repairing data")
    await cluster.advance("1m")
    await page.reload()
    await expect(page.locator("#job-grid td .succeeded")).to_have_count(4 * 30)
    assert len(clicks) <= CLICKS_MAX
    await look("grid-4-repaired")


async def test_repair_finishes_the_undone_work_of_the_grid(served, page, look):
    cluster, url, broken = served
    await create(cluster, "data/ingest")
    await create(cluster, "data/report", "ingest")
    broken.add(("ingest", 1))
    await cluster.advance("1d")
    broken.clear()
    await page.goto(f"{url}/grid?job=data/report")
    await look("grid-undone")
    await page.get_by_role("button", name="Repair", exact=True).click()
    await page.locator("#confirm").get_by_role("button", name="Confirm").click()
    await expect(page.locator("#confirm")).to_be_hidden()
    await cluster.advance("1m")
    await expect_states(page, f"{url}/grid?job=data/report", "succeeded", "succeeded")


async def test_a_repair_reports_its_progress_and_what_still_fails(served, page, click):
    (cluster, url, broken), panel = served, page.locator("#confirm")
    await create(cluster, "data/ingest")
    broken.add(("ingest", 1))
    await cluster.advance("1d")
    await cluster.client.pause_queue("default")
    await page.goto(f"{url}/jobs/data/ingest")
    await page.locator("#heading").get_by_role("link", name="Grid").click()
    await click("Repair this period")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing data/ingest")
    await expect(page.locator("#job-grid td .pending")).to_have_count(1)
    await cluster.client.resume_queue("default")
    await cluster.advance("1m")
    await page.reload()
    await click("Repair this period")
    await expect(panel).to_contain_text("Permanent (no automatic retry)")
    await expect(panel.get_by_role("button", name="Confirm")).to_be_enabled()


async def test_a_stopped_repair_leaves_times_out_of_date(served, page, click):
    (cluster, url, _), panel, client = served, page.locator("#confirm"), served[0].client
    await create(cluster, "data/ingest")
    await create(cluster, "data/report", Need("ingest", if_skipped="ignore"))
    await client.pause_job("data/ingest", hold=False)
    await cluster.advance("5h31m")
    await client.resume_job("data/ingest", skip=True)
    await cluster.advance("1m")
    await expect_states(page, f"{url}/grid?job=data/ingest", "skipped", "succeeded")
    await client.pause_queue("default")
    times = [datetime(2025, 3, 1, 6, tzinfo=UTC)]
    jobs = {"data/ingest": times, "data/report": times}
    await begin_old_repair(cluster, stale=["data/report"], **jobs)
    await cluster.advance("1m")
    assert (await client.cancel_backfill("data/ingest")).cancelled
    await client.resume_queue("default")
    await cluster.advance("1m")
    await expect_states(page, f"{url}/grid?job=data/ingest", "cancelled", "out_of_date")
    await expect(page.get_by_role("button", name="Repair", exact=True)).to_be_visible()
    await click("Repair this period of data/report")
    await expect(panel).to_contain_text("tocsin job backfill data/report")


async def expect_states(page, url, *states):
    await page.goto(url)
    await expect(page.locator("#job-grid td .cell")).to_have_class([f"cell {s}" for s in states])


async def test_sixty_jobs_keep_their_names_and_dates_in_view(served, page, look):
    cluster, url, broken = served
    steps = ("extract", "validate", "load-into-the-reporting-warehouse", "publish")
    for team in range(15):
        names = [f"source-{team:02}-{step}" for step in steps]
        for at, name in enumerate(names):
            await create(cluster, f"data/{name}", *names[max(at - 1, 0) : at])
    broken.update({("source-00-validate", 26), ("source-02-extract", 1)})
    await cluster.advance("7h")
    first = datetime(2025, 2, 1, tzinfo=UTC)
    await cluster.client.backfill(
        "data/source-00-extract", first, first + timedelta(days=28), again=True, downstream=True
    )
    await cluster.client.pause_job("data/source-01-extract", hold=False)
    await cluster.advance("2d")
    await cluster.client.resume_job("data/source-01-extract")
    await cluster.advance("1m")

    await page.goto(f"{url}/grid?namespace=data", timeout=120_000)
    await expect(page.locator("#job-grid tbody tr")).to_have_count(60)
    await expect(page.locator("#notable")).to_contain_text("1 run covering 2 times")
    await look("grid-60")
    await page.set_viewport_size({"width": 390, "height": 800})
    last = page.locator("#job-grid tbody tr").last
    await page.locator(".periods").evaluate("box => { box.scrollTop = 1e6; box.scrollIntoView() }")
    await expect(last.get_by_role("rowheader")).to_be_in_viewport()
    await expect(page.locator("#job-grid thead th").last).to_be_in_viewport()
