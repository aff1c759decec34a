"""A dialog shows what its button would do now, and Confirm does only that. Handler calls decide."""

import asyncio
import re

import pytest
from playwright.async_api import expect

from tests.browser.test_actions import site as shell_site  # noqa: F401
from tests.support.async_waiting import until
from tests.support.billing_site import billing  # noqa: F401
from tests.web.test_failures import ONCE, site  # noqa: F401
from tocsin import Cron, Job, NotFound, Notify
from tocsin.calendar import Calendar, CalendarDates

# ruff: noqa: F811

CHANGED = "This has changed since it was shown"


class User:
    def __init__(self, page):
        self.page = page

    async def visit(self, site, path):
        """Opens a page that is never refreshed, as with live updates off."""
        await self.page.goto(site.url + path)
        await self.page.get_by_label("Live updates").uncheck()

    async def click(self, name):
        await self.page.get_by_role("button", name=name, exact=True).first.click()

    async def reads(self, text):
        await expect(self.page.locator("#question")).to_contain_text(text)

    async def confirm(self, toast):
        await self.click("Confirm")
        await expect(self.page.locator("#toast")).to_contain_text(toast)

    async def confirm_in_vain(self):
        async with self.page.expect_response("**/dialog"):
            await self.click("Confirm")
        await expect(self.page.locator("#changed")).to_contain_text(CHANGED)


@pytest.fixture
def user(page):
    return User(page)


async def lose_next_answer(page):
    """The server carries out the next request, but the browser never learns that."""

    async def drop(route):
        await route.fetch()
        await route.abort()

    await page.route("**/dialog", drop, times=1)


async def test_a_second_click_while_the_runs_page_loads_triggers_nothing(site, page):
    await site.create("export", overlap_policy="ALLOW")
    await page.goto(f"{site.url}/jobs/default/export/trigger")
    # Playwright waits for a navigation before it clicks, so the page presses the button itself.
    await page.evaluate("""() => {
        const submit = () => document.querySelector("#trigger .primary").click();
        navigation.addEventListener("navigate", () => setTimeout(() => {
            submit();
            setTimeout(console.info, 500, "pressed again");
        }), {once: true});
    }""")
    held = asyncio.Queue()
    await page.route("**/runs/**", held.put)
    async with page.expect_console_message(lambda line: line.text == "pressed again"):
        await page.locator("#trigger .primary").dispatch_event("click")
    await site.cluster.advance(5)
    assert site.started == ["export"]
    await (await held.get()).continue_()
    await page.wait_for_url("**/runs/default/export/*")
    await page.goto("about:blank")


async def test_a_try_whose_answer_was_lost_is_not_repeated(site, page, user, console_errors):
    await site.create("export", overlap_policy="ALLOW")
    await user.visit(site, "/jobs/default/export")
    await lose_next_answer(page)
    await user.click("Trigger")
    await expect(page.locator("#toast")).to_contain_text("it is safe to try again")
    await user.click("Trigger")
    await expect(page.locator("main")).to_contain_text("An earlier try of this request")

    await site.create("ingest", **ONCE)
    await site.run("ingest")
    await user.visit(site, "/jobs/default/ingest")
    await user.click("Repair")
    await expect(page.locator("#confirm")).to_be_visible()
    await lose_next_answer(page)
    await user.click("Confirm")
    await expect(page.locator("#confirm")).to_contain_text("it is safe to try again")
    await site.cluster.advance(5)  # The repair fails too, so the plan is the same again.
    await user.confirm("An earlier try had already started this")
    await site.cluster.advance(5)
    assert site.started == ["export", "ingest", "ingest"]
    await page.goto("about:blank")
    assert all("ERR_FAILED" in each for each in console_errors), console_errors
    console_errors.clear()


async def test_resume_counts_what_waits_when_it_is_confirmed(site, page, user, inspect):
    await site.create("load", overlap_policy="ALLOW")
    await site.client.pause_job("load")
    await user.visit(site, "/jobs/default/load")
    await site.run("load")
    await user.click("Resume")
    await user.reads("1 waiting run will start now")

    for count in 2, 3:
        await expect(page.get_by_label("This keeps changing")).to_be_hidden()
        await site.run("load")
        await user.confirm_in_vain()
        await user.reads(f"{count} waiting runs will start now")
    await site.run("load")
    assert site.started == []
    await page.get_by_label("This keeps changing").check()
    await inspect("dialog-changed")
    await user.confirm("Resumed default/load")
    await site.cluster.advance(5)
    assert site.started == ["load"] * 4
    await page.goto("about:blank")


async def test_delete_does_not_kill_a_command_that_it_has_not_named(
    shell_site, page, user, inspect, tmp_path
):
    client, started = shell_site.client, tmp_path / "started"
    await client.apply_job("load", command=f"touch {started}; sleep 600")
    await user.visit(shell_site, "/jobs/default/load")
    await user.click("Delete")
    await user.reads("No run is waiting or in progress")
    running = await client.trigger("load")
    await until(started.exists)
    await client.trigger("load")
    await user.confirm_in_vain()
    await user.reads("This stops 1 run in progress")
    await user.reads("This deletes 1 waiting run")
    assert not (await client.get_run(running.name)).cancel_requested
    await inspect("dialog-delete")
    await user.confirm("Deleted default/load")
    await expect(page).to_have_url(re.compile("/jobs$"))
    with pytest.raises(NotFound):
        await client.get_job("load")


async def test_delete_names_the_waiting_times_of_a_paused_job(site, page, user):
    await site.create("load", schedules=[Cron("0-3 1 * * *")], latest_only=False)
    await site.client.pause_job("load")
    await user.visit(site, "/jobs/default/load")
    await site.cluster.advance("10m")
    await user.click("Delete")
    await user.reads("4 scheduled times from its pause will not run")
    await page.goto("about:blank")


@pytest.mark.parametrize("is_schedule_only", [False, True])
async def test_pause_says_whether_timers_start(site, page, user, is_schedule_only):
    await site.create("remind")
    await site.client.trigger("remind", delay="1m")
    await user.visit(site, "/jobs/default/remind")
    await user.click("Pause")
    await user.reads("Nothing will start")
    if is_schedule_only:
        await page.get_by_label("Stop only the schedule").check()
        await user.reads("timers, retries and other waiting runs will still start")
        await expect(page.locator("#question")).not_to_contain_text("Nothing will start")
    await user.confirm("Paused default/remind")
    await site.cluster.advance("2m")
    assert site.started == ["remind"] * is_schedule_only
    await page.goto("about:blank")


async def test_dismiss_names_the_part_and_each_night(billing, page, user, inspect):
    billing.declined = {(day, "globex") for day in (1, 2, 3)}
    await billing.advance("25h")
    await user.visit(billing, "/runs/pay/bill/20250301T010000Z")
    await user.click("Dismiss")
    await page.get_by_label("What to dismiss").select_option("globex")
    await user.reads("Dismiss only globex in pay/bill of Mar 1 2025, 01:00:00?")
    await page.get_by_label("Note").fill("account closed")
    await page.get_by_label("In every run").check()
    nights = [f"Mar {day} 2025, 01:00:00" for day in (1, 2, 3)]
    await expect(page.locator("#affected li")).to_have_text(nights[:2])

    await billing.advance("24h")
    await user.confirm_in_vain()
    await expect(page.locator("#affected li")).to_have_text(nights)
    await expect(page.get_by_label("Note")).to_have_value("account closed")
    await inspect("dialog-dismiss")
    await billing.advance("1m")
    assert billing.reports == {}
    await user.confirm("Dismissed 3 items")
    await billing.advance("1m")
    assert billing.reports == {1: 1, 2: 1, 3: 1}
    await page.goto("about:blank")


async def test_repair_all_runs_no_failure_that_it_has_not_shown(site, page, user, inspect):
    await site.create("ingest", overlap_policy="ALLOW", **ONCE)
    for _ in range(2):
        await site.run("ingest")
    await user.visit(site, "/")
    await user.click("Repair all")
    await user.reads("start 2 runs")
    await site.run("ingest")
    site.failing.clear()
    site.started.clear()
    await user.confirm_in_vain()
    await user.reads("start 3 runs")
    await site.cluster.advance(5)
    assert site.started == []
    await inspect("dialog-repair")
    await page.get_by_role("button", name="Confirm").dblclick()
    await expect(page.locator("#toast")).to_have_text("Repairing default/ingest")
    await site.cluster.advance(5)
    assert site.started == ["ingest"] * 3
    await page.goto("about:blank")


async def test_a_timer_is_cancelled_by_its_key_and_set_again_only_after_a_question(
    site, page, user, inspect
):
    await site.create("remind")
    timer = await site.client.trigger("remind", key="<b>trial-9</b>", delay="1h")
    await user.visit(site, f"/runs/{timer.name}")
    await user.click("Cancel run")
    await user.reads("Cancel the future timer <b>trial-9</b> of default/remind?")
    await inspect("dialog-cancel")
    await user.confirm("Cancellation requested")

    await user.click("Retry")
    await user.reads("This sets the timer again, for Mar 1 2025, 01:59:00")
    await inspect("dialog-retry")
    await user.confirm("The run will be retried")
    await site.cluster.advance("59m")
    assert site.started == []
    await site.cluster.advance("2m")
    assert site.started == ["remind"]
    await page.goto("about:blank")


async def test_a_subscription_that_was_paused_meanwhile_is_deleted(site, page, user):
    hook = b'{"webhook": {"url": "https://hooks.example.com/ops"}}'
    pager = Job(name="ops", handler="notify", queue="notifications", payload=hook, notify=Notify())
    await site.client.apply_job(pager)
    await user.visit(site, "/jobs/default/ops/edit")
    await site.client.pause_job("ops")
    await user.click("Delete subscription")
    await user.confirm("Deleted default/ops")
    await expect(page).to_have_url(re.compile("/subscriptions$"))
    with pytest.raises(NotFound):
        await site.client.get_job("ops")
    await page.goto("about:blank")


async def test_a_calendar_in_use_names_the_jobs_that_keep_it(site, page, user, inspect):
    await site.client.apply_calendar(Calendar(name="days", dates=[CalendarDates("2025-12-24")]))
    await user.visit(site, "/calendars/default/days")
    await user.click("Delete calendar")
    await user.reads("No job uses it")
    await site.create("load", schedules=[Cron("0 1 * * *")], exclusions=["days"])
    await user.confirm_in_vain()
    await expect(page.locator("#affected li")).to_have_text(["default/load"])
    await expect(page.get_by_role("button", name="Confirm")).to_be_disabled()
    await inspect("dialog-calendar")
    await user.click("Back")

    await site.client.delete_job("load")
    await user.click("Delete calendar")
    await user.confirm("Deleted default/days")
    await page.goto("about:blank")
