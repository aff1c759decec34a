"""The pages that answer a team's questions on call."""

from playwright.async_api import expect

from tests.web.test_failures import ONCE, site  # noqa: F401
from tests.web.test_history import web  # noqa: F401
from tests.web.test_on_call import deploy
from tocsin import Notify, Worker

# ruff: noqa: F811


async def test_failed_reminders_stay_in_view_beside_timers(site, page, inspect, click):
    await site.create("ingest", **ONCE)
    for _ in range(3):
        await site.run("ingest")
    site.failing.clear()
    await site.run("ingest")
    for _ in range(12):
        await site.client.trigger("ingest", delay="1d")

    await page.goto(f"{site.url}/jobs")
    await expect(page.locator("tbody")).to_contain_text("3 undone")
    await expect(page.locator(".results i")).to_have_class(["cell failed"] * 3 + ["cell succeeded"])
    await expect(page.locator("td.number time")).to_have_count(2)  # the last success and next timer
    await inspect("on-call-jobs")

    await page.goto(site.url)
    await expect(page.locator("#undone .entry")).to_have_count(3)
    await inspect("on-call-overview")
    await click("default/ingest", "link")
    await expect(page.locator("#recent tbody tr")).to_have_count(4)
    await expect(page.locator("#timers tbody tr")).to_have_count(8)
    await expect(page.locator("#subscribers")).to_contain_text("No subscription watches")
    await site.create("ops", notify=Notify(), queue="unserved")
    await expect(page.locator("#subscribers")).to_contain_text("ops Blocked")
    await inspect("on-call-job")
    await click("Dismiss all")
    await click("Confirm")
    await expect(page.locator("#undone")).to_have_count(0)
    await click("All started runs", "link")
    await expect(page.locator("tbody tr")).to_have_count(4)
    await page.goto(site.url)
    await expect(page.locator("main")).not_to_contain_text("Undone work")
    await page.goto("about:blank")


async def test_a_worker_that_has_gone_has_a_tab(site, page, inspect, click):
    worker = Worker(worker_id="web3")
    worker.add_handler("work", site.work)
    await site.cluster.serve(worker)
    worker.abort()
    await site.cluster.advance(1)
    await page.goto(f"{site.url}/queues")
    await click("Gone (1)", "link")
    await expect(page.get_by_role("row", name="web3")).to_contain_text("Gone")
    await inspect("on-call-workers")
    await page.goto("about:blank")


async def test_the_changes_of_a_deploy_mark_only_the_changed_lines(web, page, inspect, click):
    await deploy(web)
    await page.goto(web.config.node("n1").web_url)
    await page.get_by_label("Token").fill((await web.teams.user("operator:red")).secret)
    await page.keyboard.press("Enter")
    await click("Jobs", "link")
    await click("Recent changes", "link")
    diff = page.locator(".diff").first
    await expect(diff.locator("del")).to_have_text("- ./export --all")
    await expect(diff.locator("ins")).to_have_text("+ ./export --new")
    await expect(diff).to_contain_text("<b>done</b>")
    await expect(page.locator("#changes")).to_contain_text("Deleted red/x")
    await inspect("on-call-changes")
    await page.goto("about:blank")
