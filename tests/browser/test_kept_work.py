"""No button runs dismissed work, drops waiting times or hides a failure without saying so."""

import pytest
from playwright.async_api import expect

from tests.support.billing_site import billing  # noqa: F401
from tests.web.test_failures import site  # noqa: F401
from tocsin import Cron, Job, Param, Permanent, Worker
from tocsin.calendar import Calendar, CalendarDates

# ruff: noqa: F811


async def test_no_button_runs_a_dismissed_customers_night(site, page, click):
    worker, calls, question = Worker(queues=["pay"]), [], page.locator("#question")

    @worker.handler
    async def bill(ctx, day):
        calls.append(ctx.part)
        if ctx.part == "globex":
            raise Permanent("card expired")

    async def confirm_and_run():
        calls.clear()
        await click("Confirm")
        await expect(page.locator("#confirm")).to_be_hidden()
        await site.cluster.advance("1m")
        return calls

    await site.cluster.serve(worker)
    job = Job(
        name="pay/bill",
        handler="bill",
        queue="pay",
        schedules=[Cron("0 1 * * *")],
        parts=["acme", "globex"],
        params=[Param("day", default="today")],
    )
    await site.client.apply_job(job)
    await site.cluster.advance("5m")
    await site.client.dismiss("pay/bill", part="globex", note="account closed")

    night = "from=2025-03-01T00:00:00&to=2025-03-01T01:02:00"
    await page.goto(f"{site.url}/jobs/pay/bill/backfill?{night}&again=1")
    await click("Start backfill")
    await expect(question).to_contain_text("leaves out globex")
    await expect(question).to_contain_text("account closed")
    assert await confirm_and_run() == ["acme"]

    await page.wait_for_url("**/jobs/pay/bill")
    await click("Trigger with…", "link")
    await page.locator("[name='params.day']").fill("2025-03-01")
    await click("Trigger")
    await expect(question).to_contain_text("dismissed for its day are left out")
    assert await confirm_and_run() == ["acme"]

    await page.wait_for_url("**/runs/**")
    await page.goto(f"{site.url}/grid?job=pay/bill")
    await expect(page.locator("#job-grid")).to_be_visible()
    await expect(page.locator("#heading button")).to_have_count(0)
    await page.goto("about:blank")


async def test_run_anyway_names_the_part_and_the_note(billing, page, click):
    billing.declined = {(1, "globex")}
    await billing.advance("5m")
    await billing.client.dismiss("pay/bill", note="paid by hand")
    await page.goto(f"{billing.url}/runs/pay/bill/20250301T010000Z")
    await click("Run anyway")
    await expect(page.locator("#question")).to_contain_text("was dismissed (paid by hand)")
    await expect(page.locator("#question")).to_contain_text("A retry runs globex.")
    await page.goto("about:blank")


@pytest.fixture
async def paused(site, page):
    """A paused job whose calendar's editor is open. Its time is one minute away."""
    await site.client.apply_calendar(Calendar(name="days", dates=[CalendarDates("2025-12-24")]))
    await site.create("load", schedules=[Cron("0 1 * * *")], exclusions=["days"])
    await site.client.pause_job("load")
    await page.goto(f"{site.url}/calendars/default/days/edit")
    yield site
    await page.goto("about:blank")


async def test_saving_a_calendar_keeps_the_waiting_times_of_a_paused_job(paused, page, click):
    await paused.cluster.advance("1h")
    await page.get_by_label("Description").fill("Bank holidays")
    await click("Review changes")
    await click("Save")
    await page.wait_for_url("**/calendars/default/days")
    await paused.client.resume_job("load")
    await paused.cluster.advance(5)
    assert paused.started == ["load"]


async def test_a_calendar_warns_of_a_time_that_began_to_wait_after_its_review(paused, page, click):
    review = page.locator("#review")
    await page.get_by_label("Dates", exact=True).fill("2025-03-01\n2025-12-24")
    await click("Review changes")
    await expect(review.locator("ins")).to_contain_text("2025-03-01")
    await expect(review).not_to_contain_text("will not run")
    await paused.cluster.advance("1h")
    await click("Save")
    await expect(review).to_contain_text("default/load has waiting times that this change excludes")
    assert len((await paused.client.get_calendar("days")).dates) == 1
    await click("Save")
    await page.wait_for_url("**/calendars/default/days")


async def test_a_failed_part_is_listed_and_repaired_while_another_hangs(billing, page, click):
    billing.declined, billing.hung, billing.snooze = {(1, "acme")}, {(1, "initech")}, "1s"
    await billing.advance("70s")
    await page.goto(billing.url)
    await expect(page.locator("#undone .entry strong")).to_have_text(["acme"])
    await expect(page.locator("#count-undone b")).to_have_text("1")
    billing.declined.clear()
    await page.get_by_role("button", name="Repair", exact=True).first.click()
    await expect(page.locator("#question")).to_contain_text("acme")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance(5)
    assert billing.charges == {(1, "acme"): 1, (1, "globex"): 1}
    await page.goto("about:blank")
