"""Repairing and dismissing undone work, and finding the run that holds up a job."""

from datetime import timedelta

from playwright.async_api import expect

from tests.support.billing_site import CUSTOMERS, billing  # noqa: F401
from tests.support.dashboard import dashboard
from tests.support.nights import HOURLY, Nights
from tests.web.test_failures import ONCE, site  # noqa: F401
from tocsin import Cron, Job, Snooze, Worker
from tocsin_node.service import _scans

# ruff: noqa: F811


async def test_three_bad_nights_are_finished_and_nobody_is_charged_twice(
    billing, page, inspect, click
):
    billing.declined = {(2, "acme"), (3, "globex")}
    billing.hung = {(4, "initech")}
    await billing.advance("72h35m")
    entries, plan = page.locator("#undone .entry"), page.locator("#confirm")
    await page.goto(f"{billing.url}/?namespace=pay#undone")
    await expect(entries.locator("strong")).to_have_text(CUSTOMERS)
    await expect(entries.locator(".badge")).to_have_text(["Failed", "Failed", "Stuck"])
    await inspect("undone-overview")

    await entries.nth(1).get_by_role("button", name="Dismiss").click()
    await page.get_by_label("What to dismiss").select_option("globex")
    await page.get_by_label("Note").fill("account closed")
    await inspect("undone-dismiss")
    await click("Confirm")
    await expect(page.locator("#toast")).to_contain_text("Dismissed. This starts pay/report.")
    await billing.advance(5)
    assert billing.reports == {1: 1, 3: 1}

    billing.declined, billing.hung = {(3, "globex")}, set()
    charges = billing.charges.copy()
    await click("Repair all")
    await expect(plan).to_contain_text("stop 1 attempt, start 2 runs with their usual keys")
    await expect(plan).to_contain_text("may already have had its effect")
    await inspect("undone-plan")
    await click("Back")
    await billing.advance(5)
    assert billing.charges == charges

    await entries.last.get_by_role("button", name="Repair").click()
    await expect(plan).to_contain_text("run 1 part with its usual key, then pay/report")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance("1m")
    assert billing.charges - charges == {(4, "initech"): 1}

    await page.goto(f"{billing.url}/jobs/pay/bill")
    await expect(entries.locator("strong")).to_have_text(["acme"])
    await inspect("undone-job")
    await click("Trigger")
    await expect(page.locator("#question")).to_contain_text("pay/bill has undone work")
    await click("Back")
    await page.locator("#heading").get_by_role("button", name="Repair").click()
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance("2m")

    expected = {(day, name): 1 for day in (1, 2, 3, 4) for name in CUSTOMERS}
    del expected[3, "globex"]
    assert billing.charges == expected
    assert billing.reports == {1: 1, 2: 1, 3: 1, 4: 1}
    assert {len(keys) for keys in billing.keys.values()} == {1}
    await page.goto(billing.url)
    await expect(page.locator("main")).to_contain_text("Nothing needs attention")
    await page.goto("about:blank")


async def test_a_failed_customer_is_counted_and_listed_once(billing, page):
    billing.declined = {(1, "globex")}
    await billing.advance("5m")
    await page.goto(billing.url)
    await expect(page.locator("#count-undone b")).to_have_text("1")
    assert (await page.locator("main").inner_text()).count("globex") == 1
    await page.goto("about:blank")


async def test_a_whole_night_is_dismissed_beside_a_quiet_one(billing, page, inspect, click):
    await billing.client.update_job("pay/bill", tolerate=1)
    billing.declined = {(1, "globex"), (2, "acme"), (2, "globex")}
    await billing.advance("25h")
    billing.declined.clear()
    charges = billing.charges.copy()
    await page.goto(billing.url)
    await expect(page.locator("#quiet .badge")).to_have_text(["Tolerated"])
    await inspect("undone-quiet")
    await page.locator("#undone > ul").get_by_role("button", name="Dismiss").click()
    await page.get_by_label("What to dismiss").select_option(label="The whole run")
    await click("Confirm")
    await expect(page.locator("#undone .badge")).to_have_text(["Tolerated"])
    await billing.advance("1m")
    assert (billing.charges, billing.reports) == (charges, {1: 1})
    await page.goto("about:blank")


async def test_failed_times_and_triggers_are_repaired_together(site, page, inspect, click):
    await site.create("ingest", schedules=[Cron("0-2 1 * * *")], latest_only=False, **ONCE)
    for _ in range(4):
        await site.client.trigger("ingest")
    await site.cluster.advance("4m")
    site.failing.clear()
    await page.goto(site.url)
    await inspect("undone-many")
    await click("List each one", "link")
    await expect(page.locator("#undone .entry")).to_have_count(7)
    site.started.clear()
    await page.locator("#heading").get_by_role("button", name="Repair").click()
    await click("Confirm")
    await expect(page.get_by_text("Repairing default/ingest")).to_be_visible()
    await site.cluster.advance(30)
    assert site.started.count("ingest") == 7
    await expect(page.locator("#undone")).to_have_count(0)
    await page.goto("about:blank")


async def test_the_run_that_holds_up_a_job_is_named_with_its_fix(site, page, inspect):
    worker = Worker()

    @worker.handler
    async def poll(ctx):
        raise Snooze(timedelta(minutes=10))

    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="sync", handler="poll", schedules=[Cron("*/5 * * * *")]))
    await site.cluster.advance("45m")
    for name, path in ("overview", "/"), ("job", "/jobs/default/sync"):
        await page.goto(site.url + path)
        await expect(page.locator("#undone .entry a")).to_have_text("Mar 1 2025, 01:00:00")
        await expect(page.locator("#undone")).to_contain_text("Holds up the job")
        await expect(page.get_by_role("button", name="Repair")).to_have_count(1)
        await inspect(f"held-up-{name}")
    await page.goto("about:blank")


async def test_the_button_for_a_period_leaves_out_dismissed_work(monkeypatch, page):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)  # never answer from an earlier scan
    async with dashboard(monkeypatch, "2027-01-01T00:30:00Z") as (cluster, url):
        nights = Nights(cluster)
        await nights.serve()
        await nights.job("a", HOURLY)
        await nights.job("report", HOURLY, needs="pay/a", overlap="allow")
        nights.broken.add("report 01T02")
        await nights.client.pause_job("pay/a", hold=False)
        await nights.to("01T01:10")
        await nights.client.resume_job("pay/a", skip=True)
        await nights.to("01T02:30")
        button = page.locator('[data-rpc$=RepairUndone][data-body*="fromTime"]')
        for job in "a", "report":
            await page.goto(f"{url}/jobs/pay/{job}")
            await expect(button).to_have_count(1)

        await nights.client.dismiss("pay/report")
        nights.broken.clear()
        await page.reload()
        await button.click()
        await page.get_by_role("button", name="Confirm").click()
        await expect(page.locator("#toast")).to_contain_text("Repairing")
        await nights.to("01T02:40")
        assert [each for each in nights.done if "report" in each] == ["report 01T01"]
        await page.goto("about:blank")
