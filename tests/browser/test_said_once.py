"""Each problem appears once on a page, in full, and with the button that deals with it."""

import re
from collections import Counter
from datetime import UTC, datetime

from playwright.async_api import expect

from tests.support.billing_site import billing  # noqa: F401
from tests.web.test_failures import ONCE, site  # noqa: F401
from tocsin import Cron, Job, Notify, Permanent, Snooze, Worker

# ruff: noqa: F811


async def test_a_stuck_row_says_that_it_is_being_repaired(billing, page, click):
    billing.hung, billing.stop_s = {(1, "initech")}, 8
    await billing.advance("35m")
    billing.hung.clear()
    await page.goto(billing.url)
    await expect(page.locator("#undone .badge")).to_have_text(["Stuck"])
    await click("Repair")
    await click("Confirm")
    await expect(page.locator("#undone .entry")).to_contain_text("Being repaired")
    await billing.advance("1m")
    assert billing.charges == Counter({(1, "acme"): 1, (1, "globex"): 1, (1, "initech"): 1})
    assert billing.reports == {1: 1}
    await page.goto("about:blank")


async def test_a_run_that_keeps_snoozing_is_repaired_from_its_page(site, page, click):
    worker, is_ready, done = Worker(), True, []

    @worker.handler
    async def poll(ctx):
        if not is_ready:
            raise Snooze("10m")
        done.append(ctx.nominal_time.day)

    await site.cluster.serve(worker)
    await site.client.apply_job("sync", handler="poll", cron="0 1 * * *", latest_only=False)
    await site.cluster.advance("2m")  # A success shows how long a run normally takes.
    is_ready = False
    await site.cluster.advance("24h45m")
    assert [row.kind for row in await site.client.list_undone()] == ["stuck"]
    is_ready = True
    await page.goto(f"{site.url}/runs/default/sync/20250302T010000Z")
    await expect(page.locator("#stuck")).to_contain_text("it keeps snoozing")
    await expect(page.get_by_role("heading", name="Snoozed", exact=True)).to_have_count(0)
    await click("Repair")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing default/sync")
    await site.cluster.advance("1m")
    assert done == [1, 2]
    await page.goto("about:blank")


async def test_a_failed_backfill_of_a_billed_night_is_shown_and_repaired(billing, page, click):
    night = datetime(2025, 3, 1, 1, tzinfo=UTC)
    await billing.advance("5m")
    billing.declined = {(1, "globex")}
    await billing.client.backfill("pay/bill", night, night, again=True)
    await billing.advance("5m")
    billing.declined.clear()
    await page.goto(billing.url)
    await expect(page.locator("#undone .entry")).to_contain_text("globex")
    await click("Repair")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance("1m")
    assert billing.charges == Counter({(1, "acme"): 2, (1, "globex"): 2, (1, "initech"): 2})
    await page.goto("about:blank")


async def test_the_grid_shows_the_report_that_a_backfilled_night_lacks(billing, page):
    night = datetime(2025, 2, 28, 1, tzinfo=UTC)
    billing.declined = {(28, "globex")}
    await billing.client.backfill("pay/bill", night, night, again=True)
    await billing.advance("5m")
    await page.goto(f"{billing.url}/grid?job=pay/bill")
    report = page.locator("tr", has=page.get_by_role("link", name="report", exact=True))
    await expect(report.locator(".cell.blocked")).to_have_count(1)
    await page.goto("about:blank")


async def test_a_long_part_name_leaves_room_for_its_error(site, page, inspect):
    name, error = "-".join(["customer"] * 7), "card declined by the issuer of this card"

    async def bill(ctx):
        raise Permanent(error)

    worker = Worker()
    worker.add_handler("bill", bill)
    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="bill", handler="bill", parts=[name]))
    run = await site.client.trigger("bill")
    await site.cluster.advance(5)
    await page.goto(f"{site.url}/runs/{run.name}")
    await expect(page.locator("#outcome strong")).to_contain_text(error)
    await expect(page.locator("#outcome small")).not_to_contain_text("customer")
    await expect(page.locator("tbody small:visible")).to_have_text(f"Permanent: {error}")
    await inspect("long-part")
    await page.goto("about:blank")


async def test_a_missing_worker_and_a_failing_subscription_each_appear_once(site, page, inspect):
    async def send(ctx):
        raise RuntimeError("404")

    worker = Worker()
    worker.add_handler("send", send)
    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="ops", handler="send", notify=Notify()))
    await site.create("train", queue="gpu", schedules=[Cron("0 1 * * *")])
    await site.create("ingest", **ONCE)
    for _ in range(2):
        await site.run("ingest")
    await site.cluster.advance("2h")
    assert len([row for row in await site.client.list_undone("ops") if row.kind == "stuck"]) > 1

    await page.goto(site.url)
    shown = (await page.locator("main").inner_text()).lower()
    assert (shown.count("no worker"), shown.count("cannot deliver")) == (1, 1)
    assert not re.search("event-|finish_within|tocsin job get", shown)
    await inspect("said-once")

    await page.get_by_role("button", name="Dismiss all").click()
    await expect(page.locator("#question")).to_contain_text("Dismiss 2 runs of default/ingest?")
    await page.goto(f"{site.url}/forecast")
    await expect(page.locator("main")).to_contain_text("1 run in all. Each bar is 15 minutes.")
    await page.goto("about:blank")
