"""Times in the user's zone, and what a phone shows of the job list."""

from datetime import UTC, datetime

from playwright.async_api import expect

from tests.support.dashboard import Pages, dashboard
from tocsin import Cron, Every, Worker

ZONE = "America/New_York"
FITS = """select => {
    const pen = document.createElement("canvas").getContext("2d");
    pen.font = getComputedStyle(select).font;
    return pen.measureText(select.value).width + 24 <= select.clientWidth;
}"""


async def test_a_schedule_is_shown_in_the_users_zone(page, inspect, monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T18:38:00Z") as (cluster, url):
        await Pages(cluster, url).create("sync", schedules=[Every("1h")])
        await Pages(cluster, url).create("report", schedules=[Cron("0 7 * * *", "Europe/Berlin")])
        await page.context.add_cookies([{"name": "tocsin_zone", "value": ZONE, "url": url}])
        first = page.locator(".fires li").first
        await page.goto(f"{url}/jobs/default/sync")
        await expect(first).to_contain_text("2025-03-01 14:38 EST")
        await expect(first).not_to_contain_text("UTC")
        await page.goto(f"{url}/jobs/default/report")
        await expect(first).to_contain_text("2025-03-02 01:00 EST")
        await expect(first).to_contain_text("2025-03-02 07:00 CET")
        await inspect("schedule-zone")
        await page.goto("about:blank")


async def test_the_zone_selector_shows_the_whole_name(page, monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T18:38:00Z") as (_, url):
        for zone in ZONE, "America/Los_Angeles", "Australia/Lord_Howe":
            await page.context.add_cookies([{"name": "tocsin_zone", "value": zone, "url": url}])
            await page.goto(f"{url}/jobs")
            assert await page.get_by_label("Time zone").evaluate(FITS), zone
        await page.goto("about:blank")


async def test_a_phone_lists_schedules_and_finds_blocked_jobs(page, inspect, click, monkeypatch):
    async with dashboard(monkeypatch, datetime.now(UTC)) as (cluster, url):
        for name in "sync", "report":
            await Pages(cluster, url).create(name, queue=name, schedules=[Every("1h")])
        worker = Worker(queues=["sync"])
        worker.add_handler((await cluster.client.get_job("sync")).handler, lambda ctx: None)
        await cluster.serve(worker)
        await cluster.client.pause_queue("report")
        await cluster.client.trigger("report")  # A pause is urgent only once a run waits.
        await page.goto(f"{url}/jobs")
        await inspect("jobs-schedules")
        await page.set_viewport_size({"width": 390, "height": 800})
        rows = page.locator("tbody tr")
        for text in "every hour", "next in":
            await expect(rows.last).to_contain_text(text, use_inner_text=True, ignore_case=True)
        await click("Blocked", "link")
        await expect(rows).to_have_count(1)
        await expect(rows).to_contain_text("report")
        await page.goto("about:blank")
