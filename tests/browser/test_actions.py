"""Buttons, search and live logs, against one node with a shell worker."""

import asyncio
import json
import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.async_api import expect

from tests.support.web_cluster import web_cluster, working
from tocsin import Cron, Job, NotFound, Notify, RetryPolicy, RunState
from tocsin.calendar import Calendar, CalendarDates, CalendarWindow
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload

LINK = '<a href="https://example.com">click</a>'
FAILS = rf"""seq -f 'built model %g' 60
for i in 0 50 100; do printf '\r\033[K%3d%%' $i; done
printf '\n{LINK}\033[2J\n\033[31mERROR\033[0m creating table orders\n'; exit 1"""


@pytest.fixture
async def site(tmp_path, page):
    async with web_cluster(tmp_path) as site:
        site.url = site.config.node("n1").web_url
        worker = create_shell_worker(site.config.path, worker_id="batch-1", slots=12)
        async with working(worker):
            yield site
            for each in page.context.pages:  # a page that outlives its server logs errors
                await each.close()


@pytest.fixture
def confirm(page):
    """Clicks a button, and then the main button of the dialog that it opens."""

    async def press(name, within=page):
        await within.get_by_role("button", name=name, exact=True).click()
        await page.locator("dialog[open] .primary").click()

    return press


def shell(name, command, **fields):
    payload = ShellPayload(command=command).to_json_bytes()
    once = RetryPolicy(max_attempts=1)
    return Job(name=name, handler="shell", payload=payload, retry_policy=once, **fields)


def pager(name="data/pager"):
    hook = json.dumps({"webhook": {"url": "https://hooks.example.com/T01/secret"}}).encode()
    return Job(name=name, handler="notify", queue="notifications", payload=hook, notify=Notify())


async def test_search_retry_and_cancel_runs(site, page, inspect, click, confirm):
    client, rows, toast = site.client, page.locator("tbody tr"), page.locator("#toast")
    await client.apply_job(pager())
    await client.apply_job(shell("data/dbt-build", FAILS, description="Build the warehouse"))
    await client.apply_job(shell("data/train", "true", queue="gpu"))
    failed = [await (await client.trigger("data/dbt-build")).wait() for _ in range(3)]
    waiting = await client.trigger("data/train")

    await page.goto(f"{site.url}/runs")
    await expect(rows).to_have_count(4)
    await expect(rows.last).to_contain_text("exit-code-1: ERROR creating table orders")
    for words, count in {"dbt": 3, "data/train": 1, "WAREHOUSE queue=default": 3, "x!": 0}.items():
        await page.get_by_label("Search runs").fill(words)
        await expect(rows).to_have_count(count)
    await expect(page.get_by_text("Nothing matches")).to_be_visible()
    await page.get_by_label("Search runs").fill("")
    await expect(rows).to_have_count(4)

    await page.get_by_label("Select all").check()
    await inspect("runs-selected")
    await click("Cancel runs")
    await expect(page.locator("#affected li")).to_have_text([waiting.name])
    await click("Back")
    await click("Retry")
    await expect(page.locator("#question")).to_contain_text("Retry 3 runs?")
    await expect(page.locator("#affected li")).to_have_text([run.name for run in failed[::-1]])
    await inspect("runs-dialog")
    await click("Confirm")
    await expect(toast).to_have_text("Retrying 3 runs")
    assert [(await client.wait_run(run.name)).hand_retry_count for run in failed] == [1, 1, 1]
    assert (await client.get_run(waiting.name)).state is RunState.PENDING

    await client.apply_job(shell("data/dbt-build", "true"))
    await page.reload()
    await page.get_by_label(f"Select {failed[0].name}").check()
    await expect(page.get_by_role("button", name="Cancel runs", exact=True)).to_be_hidden()
    await confirm("Retry with the current definition")
    await expect(toast).to_have_text("Retrying 1 run")
    assert (await client.wait_run(failed[0].name)).state is RunState.SUCCEEDED
    await page.get_by_label(f"Select {waiting.name}").check()
    await confirm("Cancel runs")
    await expect(rows.filter(has_text="train")).to_contain_text("Cancelled")

    await click("Deliveries", "link")
    await expect(rows.last).to_contain_text("Failed run: data/dbt-build")
    await expect(rows.filter(has_not_text="data/pager")).to_have_count(0)
    await inspect("deliveries")

    await page.goto(f"{site.url}/runs/{failed[1].name}")
    log = page.locator("#log-text")
    await expect(log).to_contain_text("ERROR creating table")
    assert (await log.text_content()).endswith(
        f"model 60\n100%\n{LINK}\\x1b[2J\nERROR creating table orders\n"
    )
    await expect(page.get_by_role("link", name="click")).to_have_count(0)
    await inspect("run-output")
    await page.get_by_label("Search the log").fill("ERROR creating")
    await expect(log.locator("mark")).to_have_text("ERROR creating")
    async with page.expect_download() as download:
        await click("Download", "link")
    assert b"\r\x1b[K 50%" in (await (await download.value).path()).read_bytes()
    await confirm("Repair")
    await expect(toast).to_have_text("Repairing data/dbt-build")
    assert (await client.get_run(failed[1].name)).hand_retry_count == 2


async def test_calendars_subscriptions_and_definitions(site, page, inspect, click, confirm):
    client, main, rows = site.client, page.locator("main"), page.locator("tbody tr")
    year = datetime.now(UTC).year + 1
    holidays = Calendar(
        name="data/holidays",
        description=f"Bank holidays {LINK}",
        time_zone="Europe/Berlin",
        dates=[CalendarDates(f"{year}-05-01"), CalendarDates(f"{year}-12-24", f"{year}-12-26")],
    )
    weekend = CalendarWindow(["FRIDAY", "SATURDAY"], "18:00", "06:00")
    await client.apply_calendar(holidays)
    await client.apply_calendar(Calendar(name="ops/freeze", windows=[weekend], crons=["* 3 * * *"]))
    request = HttpPayload(
        url="https://shop.example.com/cache/refresh",
        method="POST",
        headers={"Content-Type": "application/json"},
        secret_headers={"Authorization": "shop-token"},
        body='{"region": "eu"}',
        timeout_s=90,
    )
    refresh = Job(
        name="data/refresh",
        handler="http",
        payload=request.to_json_bytes(),
        exclusions=["data/holidays"],
        priority=8,
    )
    for job in (refresh, pager(), pager("ops/on-call")):
        await client.apply_job(job)

    await page.goto(site.url)
    await click("Calendars", "link")
    await expect(rows.first).to_contain_text(LINK)
    await inspect("calendars")
    await click("data/holidays", "link")
    await expect(page.locator(".fires li").last).to_contain_text(
        re.compile(f"{year}-12-24 through ... {year}-12-26")
    )
    await inspect("calendar")
    await click("1 job", "link")
    await expect(rows).to_have_count(1)
    await click("data/refresh", "link")
    await expect(main.locator("pre").first).to_contain_text(f"POST {request.url}")
    await expect(main.locator("dt:visible")).to_have_text(
        ["Request timeout", "Queue", "Priority", "On excluded", "Calendars"]
    )
    await inspect("job-http")
    await page.get_by_text("default settings").click()
    await expect(page.get_by_text("Late after")).to_be_visible()

    await page.goto(f"{site.url}/calendars/ops/freeze")
    await expect(main).to_contain_text("Fri, Sat 18:00 to 06:00")
    await confirm("Delete calendar")
    await expect(rows).to_have_count(1)
    await expect(page.locator("h1")).to_have_text("Calendars")

    await click("Notifications", "link")
    await expect(rows).to_contain_text(["Webhook at hooks.example.com"] * 2)
    await inspect("subscriptions")
    await rows.first.get_by_text("Send a test").click()
    await page.wait_for_url("**/runs/data/pager/*")
    await page.go_back()
    await page.get_by_title("Deliveries of data/pager", exact=True).click()
    await expect(rows).to_contain_text(["Pending"])


async def test_pause_backfill_delete_and_drain(site, page, click, confirm):
    client, main, toast = site.client, page.locator("main"), page.locator("#toast")
    hourly = Cron(f"{(datetime.now(UTC).minute + 30) % 60} * * * *")
    await client.apply_job(shell("data/load", "true", queue="idle", schedules=[hourly]))
    await client.apply_job(shell("data/report", "true"))

    await page.goto(f"{site.url}/jobs/data/report")
    for verb, paused in (("Pause", True), ("Resume", False)):
        await confirm(verb)
        await expect(toast).to_contain_text(f"{verb}d data/report")
        assert (await client.get_job("data/report")).paused is paused

    await client.pause_job("data/report", hold=False)
    await page.goto(f"{site.url}/jobs")
    await page.get_by_label("Select data/report").check()
    await click("Resume")
    await expect(page.locator("#affected li")).to_have_text(
        [re.compile(r"data/report\s+Nothing will start now")]
    )
    await click("Confirm")
    await expect(toast).to_have_text("Resumed 1 job")
    assert not (await client.get_job("data/report")).paused

    now = datetime.now(UTC)
    await client.backfill("data/load", now - timedelta(days=30), now, again=True)
    await page.goto(f"{site.url}/jobs/data/load")
    await confirm("Stop backfill")
    await expect(toast).to_have_text("Backfill stopped")
    assert (await client.get_backfill("data/load")).end_time is not None

    await click("Edit", "link")
    await page.get_by_label("Description").fill("unsaved")
    await click("Review changes")
    await click("Keep editing")
    page.once("dialog", lambda leaving: leaving.accept())
    await click("Cancel", "link")
    await page.wait_for_url("**/jobs/data/load")
    await client.trigger("data/load", delay="1d")  # The page is older than this timer.
    await click("Delete")
    await expect(page.locator("#question")).to_contain_text("1 future timer")
    await page.locator("dialog[open] .primary").click()
    await page.wait_for_url("**/jobs")
    with pytest.raises(NotFound):
        await client.get_job("data/load")

    await click("Queues", "link")
    queue = main.locator("tr", has=page.get_by_role("link", name="default"))
    for verb, state in (("Pause", "Paused"), ("Resume", "Active")):
        await confirm(verb, queue)
        await expect(queue.locator(".badge")).to_have_text(state)
        assert (await client.get_queue("default")).paused is (verb == "Pause")
    await confirm("Drain")
    await expect(page.get_by_text("No workers to show")).to_be_visible()


async def test_a_trigger_waits_for_the_resume_unless_its_box_is_checked(site, page, click):
    await site.client.apply_job(shell("data/load", "true"))
    await site.client.pause_job("data/load")
    await page.goto(f"{site.url}/jobs/data/load")
    await click("Trigger")
    await expect(page.locator("#question")).to_contain_text("the run will wait for the resume")
    await click("Confirm")
    await expect(page.locator("main")).to_contain_text("job data/load is paused")

    await page.goto(f"{site.url}/jobs/data/load")
    await click("Trigger")
    await page.get_by_label("Start this run now").check()
    await expect(page.locator("#question")).to_contain_text("Start one run of data/load")
    await click("Confirm")
    await page.wait_for_url("**/runs/**")
    run = await site.client.wait_run(page.url.partition("/runs/")[2], 30)
    assert run.state is RunState.SUCCEEDED
    assert (await site.client.get_job("data/load")).held_run_count == 1


async def test_a_pause_holds_and_resume_says_what_starts(site, page, click, inspect):
    client, toast = site.client, page.locator("#toast")
    await client.apply_job(shell("data/load", "true", queue="idle"))
    run = await client.trigger("data/load")
    await page.goto(f"{site.url}/jobs/data/load")
    await click("Pause")
    await expect(page.get_by_label("Stop only the schedule")).not_to_be_checked()
    await expect(page.get_by_label("Silent")).to_be_hidden()
    await page.locator("[name=resumeIn]").select_option("4")
    await page.get_by_label("Silent").check()
    await page.get_by_label("Note").fill("ann: <b>upgrade</b>")
    await inspect("pause")
    await page.get_by_label("Note").press("Enter")
    await expect(page.locator("main")).to_contain_text("Paused: ann: <b>upgrade</b>")
    job = await client.get_job("data/load")
    assert job.held
    await expect(page.locator("main")).to_contain_text("Silent until then.")
    assert round((job.resume_time - job.update_time) / timedelta(hours=1)) == 4

    await click("Resume")
    await expect(page.locator("#question")).to_contain_text("1 waiting run will start now")
    await page.get_by_label("Skip what came due").check()
    await inspect("resume")
    await click("Confirm")
    await expect(toast).to_contain_text("Resumed data/load")
    assert (await client.get_run(run.name)).state == "PENDING"

    await click("Pause")
    await page.get_by_label("Stop only the schedule").check()
    await click("Confirm")
    await expect(toast).to_contain_text("Paused data/load")
    assert not (await client.get_job("data/load")).held

    await page.goto(f"{site.url}/usage?namespace=data")
    await click("Pause")
    await page.locator("[name=resumeIn]").select_option("1")
    await page.get_by_label("Silent").check()
    await click("Confirm")
    await expect(page.locator("main")).to_contain_text("Silent until then.")
    await click("Resume")
    await click("Confirm")
    await expect(toast).to_contain_text("Resumed data")


async def test_ten_open_run_pages_follow_their_logs(site, page, tmp_path):
    gate = tmp_path / "proceed"
    command = f"printf 'load 10%%'; until test -e {gate}; do sleep 0.5; done; "
    command += r"printf '\r\033[Kload 99%%'; sleep 600"
    pages = [page, *[await page.context.new_page() for _ in range(9)]]
    runs = []
    for number in range(10):
        await site.client.apply_job(shell(f"data/load-{number}", command))
        runs.append(await site.client.trigger(f"data/load-{number}"))
    logs = [expect(each.locator("#log-text")) for each in pages]
    for each, run, log in zip(pages, runs, logs, strict=True):
        await each.goto(f"{site.url}/runs/{run.name}")
        await log.to_have_text("load 10%")

    await page.evaluate(SET_HIDDEN, True)
    gate.touch()
    await asyncio.gather(*(log.to_have_text("load 99%") for log in logs[1:]))
    await logs[0].to_have_text("load 10%")
    await page.evaluate(SET_HIDDEN, False)
    await logs[0].to_have_text("load 99%")


SET_HIDDEN = """value => {
    Object.defineProperty(document, "hidden", {value, configurable: true});
    document.dispatchEvent(new Event("visibilitychange"));
}"""


async def test_no_click_is_lost_while_the_scripts_load(site, page, click):
    await site.client.apply_job(shell("data/report", "true"))
    held = asyncio.Queue()
    await page.route("**/static/actions.js", held.put)
    await page.goto(f"{site.url}/jobs/data/report", wait_until="commit")
    script = await held.get()
    clicking = asyncio.create_task(click("Pause"))
    await asyncio.wait([clicking], timeout=3)  # It ends early only if the button is already shown.
    await script.continue_()
    await clicking
    await expect(page.locator("dialog[open]")).to_be_visible()
