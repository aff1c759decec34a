"""The forms for jobs and subscriptions, and where forms show their problems."""

import re
from datetime import timedelta
from functools import partial

import pytest
from playwright.async_api import expect

from tests.support.web_cluster import web_cluster
from tocsin import After, Cron, Job, Need, Param
from tocsin.workers.notify_payload import NotifyPayload, Webhook

MARKUP = "<img src=x>"


@pytest.fixture
async def site(tmp_path, page):
    async with web_cluster(tmp_path, secured=True) as site:
        site.url = site.config.node("n1").web_url
        await site.teams.policy("ops", ["batch", "ops-notifications"])
        upstream = Job(name="ops/ingest", handler="h", queue="batch", schedules=[Cron("0 * * * *")])
        await site.client.create_job(upstream)
        await page.goto(site.url)
        await page.get_by_label("Token").fill(site.token)
        await page.keyboard.press("Enter")
        await page.wait_for_url(f"{site.url}/")
        yield site
        await page.close()


@pytest.fixture
def field(page):
    return lambda label, within=page: within.get_by_label(label, exact=True)


async def has_problem(field, words):
    await expect(field).to_have_attribute("aria-invalid", "true")
    await expect(field).to_have_accessible_description(re.compile(re.escape(words)))


async def test_a_job_with_dependencies_parameters_and_parts(site, page, inspect, click, field):
    await page.goto(f"{site.url}/jobs/new")
    await field("Name").fill("ops/report")
    await expect(field("Queue")).to_have_value("batch")
    await click("ops-notifications")
    await expect(field("Queue")).to_have_value("ops-notifications")
    await field("Queue").fill("default")
    await field("Cron expression").fill("61 * * * *")
    await field("Attempts").fill(MARKUP)
    for button in ("Add needed job", "Add needed job", "Add upstream job", "Add parameter"):
        await click(button)
    need, after, param = (
        page.get_by_role("group", name=name, exact=True)
        for name in ("Needed job", "Upstream job", "Parameter")
    )
    await need.first.get_by_role("button", name="Remove").click()
    await field("Job", need).fill("ingest")
    await field("Period", need).select_option("The same day")
    await field("Job", after).fill("absent")
    await field("When its run", after).select_option("Fails")
    await field("Name", param).fill("pages")
    await field("Type", param).select_option("Integer")
    await field("Default", param).fill("ten")
    await field("Minimum", param).fill("1")
    await field("Into parts").check()
    await field("Parts").fill("eu, us")
    await click("Review changes")

    await expect(field("Command")).to_be_focused()
    await has_problem(field("Queue"), "not granted to namespace ops")
    await has_problem(field("Attempts"), MARKUP)
    await has_problem(field("Cron expression"), "61")
    await has_problem(field("Job", after), "does not exist")
    await has_problem(field("Default", param), "expected an integer")
    await expect(page.locator("img")).to_have_count(0)
    await inspect("job-form-problems")
    await click("Cron expression", "link")
    await expect(field("Cron expression")).to_be_focused()

    await field("Cron expression").fill("0 6 * * *")
    await field("Command").fill("true")
    await field("Attempts").fill("")
    await click("batch")
    await field("Job", after).fill("ops/ingest")
    await field("Default", param).fill("10")
    await click("Review changes")
    await expect(page.locator("#review")).to_be_visible()
    await expect(page.locator("[aria-invalid]")).to_have_count(0)
    await click("Create job")
    await page.wait_for_url("**/jobs/ops/report")
    job = await site.client.get_job("ops/report")
    assert job.needs == (Need("ops/ingest", match="day"),)
    assert job.after == (After("ops/ingest", "FAILURE"),)
    assert (job.params, job.parts) == ((Param("pages", default=10, minimum=1),), ("eu", "us"))

    await click("Edit", "link")
    await click("Review changes")
    await expect(page.locator("#review")).to_contain_text("Nothing has changed")


async def test_a_subscription_is_created_edited_and_tested(site, page, inspect, click, field):
    await page.goto(f"{site.url}/subscriptions")
    await click("New subscription", "link")
    await field("Name").fill("ops/chat")
    await field("Summary every").fill("5m")
    await click("Review changes")
    await has_problem(field("Destination"), "enter a value")
    await field("Destination").fill("team-chat")
    await inspect("subscription-form")
    await click("Review changes")
    await click("Create subscription")
    await page.wait_for_url("**/subscriptions")
    job = await site.client.get_job("ops/chat")
    assert (job.queue, job.notify.summary) == ("ops-notifications", timedelta(minutes=5))

    await click("Edit ops/chat", "link")
    await field("Webhook").check()
    await field("URL").fill("https://hooks.example.com/a")
    await click("Add header")
    await field("Header", page.locator(".row")).fill("Authorization")
    await field("Value").fill("token")
    await field("It names a secret").check()
    await inspect("subscription-webhook")
    await click("Review changes")
    await click("Save")
    await page.wait_for_url("**/subscriptions")
    edited = await site.client.get_job("ops/chat")
    hook = Webhook(url="https://hooks.example.com/a", secret_headers={"Authorization": "token"})
    assert NotifyPayload.from_json_bytes(edited.payload).webhook == hook
    assert edited.notify.events == job.notify.events
    await click("Edit ops/chat", "link")
    await page.wait_for_url("**/edit")
    await click("Send a test")
    await page.wait_for_url("**/runs/ops/chat/*")


async def test_other_forms_show_problems_at_their_fields(
    site, page, inspect, click, console_errors
):
    field = partial(page.get_by_label, exact=True)
    params = [Param("customer"), Param("pages", default=2, maximum=9)]
    await site.client.create_job(
        Job(name="ops/x", handler="h", queue="batch", params=params, parts=2)
    )
    await page.goto(f"{site.url}/jobs/ops/x/trigger")
    await field("pages").fill("10")
    await page.get_by_label("Only these parts").fill("7")
    await click("Trigger")
    await has_problem(field("pages"), "9")
    await expect(page.get_by_label("customer")).to_be_focused()
    await inspect("trigger-problems")
    await page.get_by_label("customer").fill("ann")
    await field("pages").fill("9")
    await click("Trigger")
    await has_problem(page.get_by_label("Only these parts"), "a part from 0 to 1")

    await page.goto(f"{site.url}/jobs/ops/ingest/backfill")
    await field("To (UTC)").fill("2020-01-01T00:00")
    await has_problem(field("To (UTC)"), "a time before From (UTC)")
    await inspect("backfill-problem")
    await field("From (UTC)").fill("2019-12-31T00:00")
    await expect(page.locator("[aria-invalid]")).to_have_count(0)
    await page.goto(f"{site.url}/grid?namespace=ops")
    await field("From").fill("2020-01-01")
    await has_problem(field("From"), "shorten the range")
    await inspect("grid-problem")
    await page.goto(f"{site.url}/jobs?q=colour%3Dred")
    await has_problem(page.get_by_role("searchbox"), "colour=red")
    await inspect("search-problem")

    await page.goto(f"{site.url}/login")
    await field("Token").fill("wrong")
    await click("Log in")
    await has_problem(field("Token"), "token")
    assert [re.search(r"\b40\d\b", each)[0] for each in console_errors] == ["400", "401"]
    console_errors.clear()
