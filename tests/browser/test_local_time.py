"""A browser outside UTC, and the colours of the grid."""

from datetime import UTC, datetime

from playwright.async_api import expect

from tests.support.dashboard import Pages, dashboard
from tocsin import Cron

COLOURS = """states => states.map(state => {
    const cell = document.querySelector(".legend .cell");
    cell.className = `cell ${state}`;
    return getComputedStyle(cell).backgroundColor;
})"""


async def test_pages_use_the_browsers_zone_until_one_is_chosen(page, monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T12:00:00Z") as (cluster, url):
        schedule = Cron("30 0 * * *", time_zone="Europe/Berlin")
        await Pages(cluster, url).create("nightly", schedules=[schedule])
        await cluster.advance("12h")
        tab = await page.context.browser.new_page(timezone_id="Europe/Berlin")
        await tab.goto(f"{url}/grid", wait_until="commit")
        await expect(tab.get_by_label("Sun Mar 2: Pending")).to_be_visible()
        await tab.wait_for_load_state()
        await tab.get_by_label("Time zone").focus()
        await tab.get_by_label("Time zone").select_option("UTC")
        await tab.reload()
        await expect(tab.get_by_label("Sat Mar 1: Pending")).to_be_visible()

        states = ["paused", "blocked", "failed", "upstream_unmet", "pending"]
        assert len(set(await tab.evaluate(COLOURS, states))) == len(states)
        await tab.close()


async def test_a_reminder_is_moved_to_a_time_in_the_pages_zone(page, click, inspect, monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T12:00:00Z") as (cluster, url):
        await Pages(cluster, url).create("remind")
        run = await cluster.client.trigger("remind", delay="1d", args={"customer": "c7"})
        await page.context.add_cookies([{"name": "tocsin_zone", "value": "Asia/Tokyo", "url": url}])
        await page.goto(f"{url}/runs/{run.name}")
        await click("Change time", "link")
        await page.wait_for_url("**move=1")
        await page.get_by_label("New time").fill("2025-03-05T10:00")
        await expect(page.get_by_role("button", name="Move to")).to_be_visible()
        await inspect("run-move")
        await click("Move to Mar 5 2025, 10:00:00")
        await page.wait_for_url(f"{url}/runs/{run.name}")
        moved = await cluster.client.get_run(run.name)
        assert moved.due_time == datetime(2025, 3, 5, 1, tzinfo=UTC)
        await page.goto("about:blank")
