"""Retrying all of a job's failed work, and finding the run that holds up a job."""

from datetime import timedelta

from playwright.async_api import expect

from tests.web.test_failures import ONCE, site  # noqa: F401
from tocsin import Cron, Job, Snooze, Worker

# ruff: noqa: F811


async def test_failed_work_is_listed_and_then_retried(site, page, inspect, click):
    await site.create("ingest", schedules=[Cron("0-2 1 * * *")], **ONCE)
    names = [(await site.client.trigger("ingest")).name for _ in range(4)]
    await site.cluster.advance("4m")
    site.failing.clear()
    await page.goto(f"{site.url}/jobs/default/ingest")
    await expect(page.locator("#undone")).to_contain_text("4 failed runs and 3 failed times")
    await inspect("failed-work")
    await click("Retry 4 failed runs")
    await expect(page.locator("#affected li")).to_have_text(names[::-1])
    await inspect("failed-work-dialog")
    await site.client.retry_runs(names[:1])
    await click("Confirm")
    await expect(page.get_by_text("Retrying 3 runs")).to_be_visible()
    await click("Repair 3 failed times")
    await expect(page.locator("#question")).to_contain_text("In all, 3 scheduled times will run.")
    await click("Confirm")
    await expect(page.get_by_text("Retrying default/ingest")).to_be_visible()
    await site.cluster.advance(10)
    await expect(page.locator("#undone")).to_have_count(0)
    await page.goto("about:blank")


async def test_a_repair_says_that_it_also_runs_skipped_times(site, page, click):
    await site.create("ingest", schedules=[Cron("0,10,20 1 * * *")], **ONCE)
    await site.cluster.advance("5m")
    await site.client.pause_job("ingest")
    await site.cluster.advance("10m")
    await site.client.resume_job("ingest", skip=True)
    await site.cluster.advance("10m")
    await page.goto(f"{site.url}/jobs/default/ingest")
    await click("Repair 2 failed times")
    await expect(page.locator("#question")).to_contain_text("That includes 1 skipped, missed or")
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
        await expect(page.locator("main")).to_contain_text("tocsin job repair default/sync --run")
        await inspect(f"held-up-{name}")
    await page.goto("about:blank")
