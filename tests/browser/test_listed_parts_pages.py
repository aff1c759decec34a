"""A run that lists its parts, from its listing to its grid, and the form of its job."""

from datetime import UTC, datetime

from playwright.async_api import expect

from tests.support.dashboard import dashboard
from tocsin import Cron, Job, Permanent, Worker

START = datetime(2025, 3, 1, 0, 59, tzinfo=UTC)
CUSTOMERS = {1: ["ann", "bob", "cy"], 2: [], 3: ["ann", "dee"]}  # by hour


async def test_a_listed_run_shows_each_stage(page, inspect, monkeypatch):
    async def customers(ctx):
        await cluster.sleep(90)
        return CUSTOMERS[ctx.nominal_time.hour]

    async def bill(ctx):
        if ctx.part == "bob":
            raise Permanent("the card was declined")

    async with dashboard(monkeypatch, START) as (cluster, url):
        worker, facts = Worker(), page.locator(".facts")
        worker.add_handler("bill", bill, parts=customers)
        await cluster.serve(worker)
        hourly = [Cron("0 * * * *")]
        job = Job(name="pay/bill", handler="bill", schedules=hourly, parts=["_list"], min_parts=0)
        await cluster.client.apply_job(job)
        await cluster.advance("2m")
        await page.goto(f"{url}/runs/pay/bill/20250301T010000Z")
        await expect(page.locator("h1 .badge")).to_have_text("Listing")
        await expect(facts).to_contain_text("Not listed")

        await cluster.advance("130m")
        await page.reload()
        await expect(facts).to_contain_text("2 of 3 succeeded")
        await expect(page.locator("#outcome")).to_contain_text("bob")
        await expect(page.locator("main tbody tr").first).to_contain_text("bob")
        await inspect("listed-parent")
        await page.goto(f"{url}/runs/pay/bill/20250301T020000Z")
        await expect(page.locator("#outcome")).to_contain_text("No parts")

        await page.goto(f"{url}/jobs/pay/bill")
        await expect(page.locator("#grid tbody th")).to_have_text(["ann", "bob", "cy", "dee"])
        await expect(page.locator("#grid td .succeeded")).to_have_count(4)
        await page.goto(f"{url}/jobs/pay/bill/edit")
        await expect(page.get_by_label("From a list")).to_be_checked()
        await inspect("listed-form")
        await page.goto("about:blank")
