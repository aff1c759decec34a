"""A team's owner uses the forms of one secured node. Tests about work count handler calls."""

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from playwright.async_api import expect

from tests.browser.test_forms import field, has_problem
from tests.support.api import until
from tests.support.web_cluster import web_cluster, working
from tocsin import AsyncClient, Context, Cron, Job, Worker
from tocsin.errors import NotAllowed

__all__ = ["field"]


async def log_in(page, site):
    await page.get_by_label("Token").fill(site.owner.secret)
    await page.keyboard.press("Enter")
    await expect(page.locator("#logout")).to_be_visible()


@pytest.fixture
async def site(tmp_path, page):
    async with web_cluster(tmp_path, secured=True) as site:
        site.url, site.owner = site.config.node("n1").web_url, await site.teams.user("owner:red")
        await page.goto(site.url)
        await log_in(page, site)
        yield site
        for each in page.context.pages:
            await each.close()


async def test_a_calendar_is_created_used_and_edited(site, page, inspect, click, field):
    preview, review = page.locator("#preview"), page.locator("#review")
    await click("Calendars", "link")
    await click("New calendar", "link")
    await field("Name").fill("holidays")
    await field("Dates").fill("2033-12-24 to 2033-12-26\n2033-02-30")
    await click("Review changes")
    await has_problem(field("Dates"), "line 2")
    await field("Dates").fill("2033-12-24 to 2033-12-26")
    await expect(page.locator("[aria-invalid], #editor > [role=alert]:visible")).to_have_count(0)
    await expect(preview.locator("li")).to_have_text("Sat 2033-12-24 through Mon 2033-12-26")
    await click("Add weekly period")
    await field("Days").fill("Sat-Sun")
    await expect(preview.locator("li")).to_have_count(10)
    await inspect("calendar-form")
    await click("Review changes")
    await click("Create calendar")
    await page.wait_for_url("**/calendars/red/holidays")

    # A bare name stays in the team's namespace, and on its queue.
    await page.goto(f"{site.url}/jobs/new")
    await field("Name").fill("report")
    await field("Command").fill("\n".join(f"echo step {number}" for number in range(80)))
    await field("Cron expression").fill("0 9 * * 6")
    await click("red/holidays")
    await field("At an excluded time").select_option("Run at the next allowed time")
    await expect(page.locator("#hint-params")).to_contain_text("$TOCSIN_PARAM_DAY")
    await field("Attempts").fill("0")
    await click("Review changes")
    await has_problem(field("Attempts"), "expected a whole number from 1 to 1000")
    await field("Attempts").fill("")
    await click("Review changes")
    await click("Create job")
    await page.wait_for_url("**/jobs/red/report")
    job = await site.client.get_job("red/report")
    assert (job.queue, job.exclusions) == ("red", ("red/holidays",))
    assert job.on_excluded == "NEXT"

    await page.goto(f"{site.url}/calendars/red/holidays")
    await click("Edit", "link")
    await field("Days").fill("Sat-Mon")
    await click("Review changes")
    await expect(review).to_contain_text("future and waiting times of 1 job")
    await expect(review.locator("ins")).to_have_text("+ Weekly: Mon, Sat, Sun, 00:00 to 24:00")
    await click("Save")
    await page.wait_for_url("**/calendars/red/holidays")

    # Clearing the calendars also clears their rule. Another person's pause is no conflict.
    await page.goto(f"{site.url}/jobs/red/report/edit")
    await site.client.pause_job("red/report")
    await field("Exclusion calendars").fill("")
    await click("Review changes")
    await expect(review).to_contain_text("stays paused")
    await expect(review.locator("del").last).to_be_in_viewport()
    await inspect("review")
    await click("Save")
    await page.wait_for_url("**/jobs/red/report")
    job = await site.client.get_job("red/report")
    assert (job.exclusions, job.paused) == ((), True)

    await click("Edit", "link")
    await field("Attempts").fill("7")
    await site.client.apply_job(replace(job, description="Theirs"))
    await click("Review changes")
    await expect(review.get_by_role("button", name="Overwrite their changes")).to_be_visible()
    await expect(review.locator("ins")).to_be_in_viewport()
    await expect(review.locator("del")).to_be_in_viewport()


async def test_reminders_and_customers(site, page, inspect, click, field):
    client, question, calls = site.client, page.locator("#question"), []
    worker = Worker(
        credentials=site.credential_file(await site.teams.user("worker:red", "worker:blue")),
        queues=["red", "blue"],
    )

    @worker.handler
    async def remind(ctx: Context, customer: str, days: int):
        calls.append((customer, days))

    @worker.handler
    async def bill(ctx: Context):
        pass

    await client.create_job(Job(name="red/remind", handler="remind", queue="red"))
    await client.create_job(
        Job(name="red/bill", handler="bill", queue="red", parts=["acme", "bolt"])
    )
    await client.create_job(Job(name="red/hosts", handler="other", queue="red", each_host=True))
    timer = await client.trigger("red/remind", delay="1d", args={"customer": "ann", "days": 3})
    async with working(worker):
        await page.goto(f"{site.url}/jobs/red/remind")
        await expect(page.locator("#heading .primary")).to_have_count(0)
        await click("Trigger")
        await expect(question).to_contain_text("get arguments from their triggers: customer, days")
        await click("Back")
        await click("Trigger with…", "link")
        await click("Trigger")
        await expect(question).to_contain_text("A run without them may fail")
        await click("Back")
        await page.get_by_role("textbox", name="customer").fill("bob")
        await page.get_by_role("textbox", name="days").fill("5")
        await click("Trigger")
        await until(lambda: calls)
        assert len([run async for run in client.list_runs(parent="red/remind")]) == 2

        await page.goto(f"{site.url}/runs/{timer.name}?move=1")
        too_late = datetime.now(UTC) + timedelta(days=400)
        await field("New time (UTC)").fill(f"{too_late:%Y-%m-%dT%H:%M}")
        await expect(page.locator("#content")).to_contain_text("Enter a time before")
        await expect(page.get_by_role("button", name="Move to")).to_have_count(0)

        await (await client.trigger("red/bill")).wait()
        await page.goto(f"{site.url}/runs")
        await page.get_by_label("Search runs").fill("ACME")
        await expect(page.locator("tbody .name")).to_have_text([re.compile("red/bill.* · acme")])
        await expect(page.get_by_text("Nothing matches")).to_be_hidden()
        await inspect("runs-parts")
        await page.get_by_label("Search runs").fill("bill")
        await expect(page.locator("#parts")).to_have_count(0)
        await click("Parts", "link")
        await expect(page.locator("tbody tr")).to_have_count(2)

        await click("Queues", "link")
        await expect(page.locator("main")).to_contain_text("Connected")
        await expect(page.locator("main")).not_to_contain_text(re.compile("blue|each_host"))
    assert calls == [("bob", 5)]


async def test_failures_keep_what_was_entered(site, page, click, field, console_errors):
    job = Job(name="red/load", handler="h", queue="red", schedules=[Cron("0 3 29 2 *")])
    await site.client.create_job(job)
    confirm, question = page.locator("#confirm"), page.locator("#question")
    await page.goto(f"{site.url}/jobs/red/load")
    await click("Pause")
    await field("Note").fill("Database move")
    await page.context.set_offline(True)
    await click("Confirm")
    await expect(confirm).to_contain_text("cannot be reached")
    await page.context.set_offline(False)
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Paused red/load")
    assert (await site.client.get_job("red/load")).pause_note == "Database move"
    await click("Resume")
    await page.get_by_label("Skip what came due").check()
    await expect(question).to_contain_text("times of the pause will not run")
    await page.get_by_label("Skip what came due").uncheck()
    await expect(question).to_contain_text("Nothing will start now")
    await click("Back")

    await click("Edit", "link")
    await field("Description").fill("Kept")
    await click("Review changes")
    await expect(page.locator("#review")).to_be_visible()
    await page.context.clear_cookies()
    await click("Save")
    await expect(page.locator("#review")).to_contain_text("Your session has ended")
    async with page.context.expect_page() as opened:
        await click("Log in", "link")
    login, wrong = await opened.value, site.folder / "jobs.yaml"
    wrong.write_text("job: load\nhandler: h\n")
    await login.wait_for_load_state()
    await login.get_by_label("credential file").set_input_files(wrong)
    await has_problem(login.get_by_label("credential file"), "Choose a credential file")
    await log_in(login, site)
    await login.close()
    await click("Save")
    await page.wait_for_url("**/jobs/red/load")
    assert (await site.client.get_job("red/load")).description == "Kept"
    assert all(re.search("DISCONNECTED|401", each) for each in console_errors), console_errors
    console_errors.clear()


async def test_onboarded_tokens_and_operators_details(site, page, inspect, click):
    admin = site.cluster.admin_file
    code, _, errors = await site.shell(f"tocsin access onboard red --credentials {admin}")
    assert code == 0, errors
    await click("Tokens", "link")
    rows = page.locator("main tbody tr")
    await expect(rows).to_contain_text(["red-editor", "red-worker"])
    await rows.first.get_by_role("button", name="Revoke").click()
    await click("Confirm")
    await expect(rows).to_have_count(1)
    async with AsyncClient(credentials=site.folder / "red-editor.cred") as editor:
        with pytest.raises(NotAllowed, match="revoked"):
            await editor.whoami()

    for link, word in (("Cluster", "Term"), ("Usage", "Fences")):
        await click(link, "link")
        await expect(page.locator("h1")).to_contain_text(link)
        await expect(page.get_by_text(word, exact=True)).to_be_hidden()
        await page.get_by_text("Details for operators").first.click()
        await expect(page.get_by_text(word, exact=True)).to_be_visible()
        await inspect(f"folded-{link.lower()}")
