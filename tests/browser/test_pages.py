"""Every page, with a day of history that an embedded cluster produces on a virtual clock."""

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from playwright.async_api import expect

from tests.support.api import free_address
from tocsin import Context, Cron, Job, MisfirePolicy, RetryPolicy, Worker
from tocsin.testing import Cluster
from tocsin_node.runtime.alarms import Alarms
from tocsin_node.web import backend
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings

JOBS = {
    "billing/sync-payments": ("*/30 * * * *", "Fetch settled payments from the bank"),
    "billing/invoices": ("0 */3 * * *", "Render and send invoices"),
    "billing/dunning": ("30 9 * * MON-FRI", "Remind customers of overdue invoices"),
    "data/warehouse-load": ("15 */2 * * *", "Load events into the warehouse"),
    "data/churn-model": ("0 */6 * * *", "Retrain the churn model"),
    "platform/backup": ("0 */4 * * *", "Back up the main database"),
    "platform/renew-certs": ("40 */8 * * *", "Renew certificates that expire soon"),
    **{f"reports/daily-{region}": ("0 0 * * *", "") for region in ("apac", "eu", "latam", "us")},
}
PAYMENTS = "billing/sync-payments"


@pytest.fixture
async def company(monkeypatch):
    worker = Worker(queues=["billing", "data", "platform", "reports"], slots=1, worker_id="batch-1")
    errors = {}
    monkeypatch.setattr(Alarms, "active", lambda *_, **__: [])  # a stopped clock raises one

    @worker.handler
    async def work(ctx: Context, name: str):
        await cluster.sleep(Random(ctx.run).uniform(1, 3))
        if name in errors:
            raise errors[name].with_traceback(None)

    start = datetime.now(UTC) - timedelta(days=1, minutes=7)
    start = start.replace(minute=start.minute // 30 * 30 + 7)  # no job is due or running
    async with Cluster.embedded(now=start) as cluster:
        client = cluster.client
        await cluster.serve(worker)
        for name, (cron, description) in JOBS.items():
            team = name.partition("/")[0]
            job = Job(name=name, handler="work", payload=Job.json(name=name), labels={"team": team})
            job = replace(
                job,
                queue="gpu" if "model" in name else team,
                retry_policy=RetryPolicy(max_attempts=1),
            )
            scheduled = replace(job, schedules=[Cron(cron)], description=description)
            await client.apply_job(replace(scheduled, misfire_policy=MisfirePolicy.SKIP))
        await cluster.advance("8h")
        await client.pause_job(PAYMENTS, hold=False)
        await cluster.advance("2h")
        await client.resume_job(PAYMENTS)
        await client.pause_job("billing/dunning", hold=False)
        await cluster.advance("9h")
        await client.apply_job(
            Job(
                name="billing/reconcile",
                handler="work",
                queue="billing",
                payload=Job.json(name=""),
                after=[PAYMENTS],
            )
        )
        errors["platform/backup"] = OSError("No space left on device: /var/backups")
        await cluster.advance("2h")
        for name in (PAYMENTS, "billing/invoices"):
            errors[name] = ConnectionError("payments-db:5432 refused the connection")
        await cluster.advance("3h")
        monkeypatch.setattr(backend, "open_channel", lambda to, ca: cluster._embedded.wire.dial(to))
        address = free_address()
        async with serving(Settings(endpoints=client.nodes, listen=address)):
            yield f"http://{address}", client


async def test_lists_and_bulk_actions(company, page, inspect, click):
    url, _ = company
    main = page.locator("main")

    await page.goto(url)
    await expect(main.locator("#undone .entry", has_text="ConnectionError").first).to_be_visible()
    await expect(main.locator("li", has_text="No worker offers")).to_contain_text("gpu")
    await expect(main.locator("li", has_text="data/churn-model")).to_have_count(1)
    await inspect("overview")
    for name, text in {"Queues": "batch-1", "Runs": PAYMENTS, "Forecast": "00:00"}.items():
        await click(name, "link")
        await expect(main).to_contain_text(text)
        await inspect(name.lower())
    await page.get_by_label("Time zone").focus()
    await page.get_by_label("Time zone").select_option("Asia/Tokyo")
    await expect(main.locator("tbody tr").first).to_contain_text("09:00")
    await page.get_by_label("Time zone").select_option("UTC")

    await page.set_viewport_size({"width": 390, "height": 800})
    await expect(page.get_by_role("navigation", name="Main")).to_be_hidden()
    await click("Menu")
    await inspect("menu")
    await expect(page.locator("#menu")).to_be_hidden()  # at the desktop's width
    await page.set_viewport_size({"width": 390, "height": 800})
    await click("Jobs", "link")
    await expect(main.locator("tbody tr")).to_have_count(len(JOBS) + 1)
    await inspect("jobs")
    await page.keyboard.type("/daily queue=reports")
    await expect(page).to_have_url(f"{url}/jobs?q=daily+queue%3Dreports")
    await expect(main.locator("tbody tr")).to_have_count(4)
    await page.get_by_label("Select all").check()
    await click("Pause")
    await click("Confirm")
    await expect(main.locator("tbody tr", has_text="Paused")).to_have_count(4)
    await page.get_by_label("Select reports/daily-eu").check()
    await click("Trigger")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Triggered 1 job")


async def test_timeline_backfill_and_editor(company, page, inspect, click):
    url, client = company
    main = page.locator("main")
    await page.goto(f"{url}/jobs/{PAYMENTS}")
    await expect(main.locator(".timeline a")).to_have_count(48)
    await main.locator(".timeline a").last.press("ArrowLeft")
    await page.keyboard.press("Enter")
    await expect(page.locator("#explanation")).to_contain_text("refused the connection")
    await click("1 hour", "link")
    await expect(page.locator("#durations h2")).to_contain_text("2 finished runs")
    await click("All kept", "link")
    await expect(page.locator("#durations")).to_contain_text("90th percentile")
    await inspect("job")
    missed = await main.locator(".timeline a:is(.missed, .skipped)").count()
    await click("Open run", "link")
    await expect(main).to_contain_text("Traceback")
    await inspect("traceback")

    await page.goto(f"{url}/jobs/{PAYMENTS}/backfill")
    await expect(main).to_contain_text(f"{missed} scheduled times will run")
    await inspect("backfill")
    await click("Start backfill")
    await click("Confirm")
    await expect(main).to_contain_text("Backfill:")

    await click("Edit", "link")
    await page.get_by_label("Cron expression").fill("30 2 * 3 SUN#2")
    await page.get_by_label("Schedule's zone").fill("America/New_York")
    await expect(page.locator("#preview li small").first).to_contain_text("02:30")
    await inspect("editor")
    await client.apply_job(replace(await client.get_job(PAYMENTS), priority=9))
    await click("Review changes")
    await expect(page.get_by_role("alert")).to_contain_text("Somebody else changed this job")
    await expect(page.locator("del", has_text="priority")).to_be_visible()
    await inspect("review")
    await click("Overwrite their changes")
    await expect(page).to_have_url(re.compile(f"{PAYMENTS}$"))
    assert (await client.get_job(PAYMENTS)).schedules[0].time_zone == "America/New_York"


async def test_a_time_in_another_year_fits_on_a_phone(company, page, inspect):
    url, client = company
    run = await client.trigger(PAYMENTS, delay=timedelta(days=366))
    await page.goto(f"{url}/runs")
    await expect(page.locator("td .name time").first).to_contain_text(f" {run.due_time.year}, ")
    await inspect("another year")
