"""The graph of a pipeline, and the buttons that repair it."""

from datetime import UTC, datetime, timedelta

import pytest
from playwright.async_api import expect

from tests.support.dashboard import dashboard
from tocsin import Cron, Job, Need, Permanent, Worker

START = datetime(2025, 3, 1, 0, 30, tzinfo=UTC)
HOURLY, DAILY = [Cron("0 * * * *")], [Cron("0 0 * * *")]


@pytest.fixture
async def served(page, monkeypatch):
    async with dashboard(monkeypatch, START) as served:
        yield served
        await page.goto("about:blank")


async def test_a_diamond_is_drawn_repaired_and_backfilled(served, page, inspect, click):
    (cluster, url), worker, broken = served, Worker(), {"02 14"}
    main, boxes, toast = page.locator("main"), page.locator(".node span"), page.locator("#toast")

    @worker.handler
    def step(ctx):
        if ctx.job == "data/ingest" and f"{ctx.nominal_time:%d %H}" in broken:
            raise Permanent("warehouse-db:5432 refused the connection")

    await cluster.serve(worker)
    rates = Need("rates", only="last", offset=timedelta(days=-1), if_skipped="ignore")
    for name, options in {
        "ingest": {"schedules": HOURLY},
        "rates": {"schedules": DAILY},
        "orders": {"schedules": DAILY, "needs": [Need("ingest", on_failure="fail")]},
        "visits": {"schedules": DAILY, "needs": ["ingest"]},
        "report": {"schedules": DAILY, "needs": ["orders", "visits", rates]},
        "mail": {"after": ["data/report"]},
    }.items():
        await cluster.client.apply_job(Job(name=f"data/{name}", handler="step", **options))
    await cluster.advance("2d")

    await page.goto(f"{url}/jobs/data/report")
    await expect(main).to_contain_text("Only the last time, window 1d earlier, ignores skipped")
    await expect(main.locator("#content .notice:not(#single-host)")).to_have_count(1)
    await click("Graph", "link")
    states = ["Failed, 23 of 24 done", "Succeeded", "Failed", "Blocked", "Blocked", "Blocked"]
    await expect(boxes).to_have_text(states)
    await expect(page.locator(".edge")).to_have_count(6)
    await page.wait_for_load_state()
    await inspect("pipeline-graph")
    await click("Earlier", "link")
    await expect(boxes.first).to_have_text("Succeeded, 24 of 24 done")
    await page.wait_for_load_state()  # the form needs its script
    await page.get_by_label("Scheduled at or before").fill("2025-03-03T08:00")
    await expect(boxes).to_have_text(states)

    await page.locator(".node", has_text="visits").click()
    await expect(main).to_contain_text("23 of 24 done; data/ingest at Mar 2 2025, 14:00:00 failed")
    await page.wait_for_load_state()
    await inspect("pipeline-waiting")
    await click("Ignore needs")
    await click("Confirm")
    await expect(toast).to_have_text("The run will start")
    await cluster.advance("1s")
    await click("Graph", "link")
    await expect(boxes).to_contain_text(["Failed", "Succeeded", "Blocked"])

    broken.clear()
    await page.goto(f"{url}/runs/data/ingest/20250302T140000Z")
    await click("Repair")
    await click("Confirm")
    await expect(toast).to_contain_text("Repairing data/ingest")
    await cluster.advance("5s")
    await page.goto(f"{url}/jobs/data/report/graph")
    await expect(boxes).to_contain_text(["Succeeded"] * 6)

    await page.goto(f"{url}/jobs/data/ingest/backfill?from=2025-03-02T01:00&to=2025-03-02T03:00")
    await page.get_by_label("already ran").check()
    await page.get_by_label("downstream jobs").check()
    await expect(page.locator("#downstream li")).to_contain_text(
        ["3 runs", "1 run", "1 run", "1 run"]
    )
    await inspect("pipeline-backfill")
    await click("Start backfill")
    await click("Confirm")
    await page.wait_for_url("**/jobs/data/ingest")
    assert len((await cluster.client.get_backfill("data/ingest")).downstream) == 3


async def test_the_grid_leads_to_a_failed_part_and_its_parent(served, page, inspect, click):
    (cluster, url), worker = served, Worker(slots=8)

    @worker.handler
    def export(ctx):
        if (ctx.part, ctx.nominal_time.hour) == ("us", 3):
            raise Permanent("the bucket is full")

    await cluster.serve(worker)
    job = Job(name="data/export", handler="export", schedules=HOURLY, parts=["eu", "us", "asia"])
    await cluster.client.apply_job(job)
    await cluster.advance("8h")
    await page.goto(f"{url}/jobs/data/export")
    await expect(page.locator("#grid td .succeeded")).to_have_count(23)
    await inspect("parts-grid")
    await click("us, Mar 1 2025, 03:00:00: Failed", "link")
    await expect(page.locator("main")).to_contain_text("the bucket is full")
    await click("Open its run", "link")
    await expect(page.locator("main tbody .badge")).to_have_text(["Failed", *["Succeeded"] * 2])
    await page.wait_for_load_state()
    await inspect("parts-parent")
    await click("All parts", "link")
    await expect(page.locator("main tbody tr")).to_have_count(3)
