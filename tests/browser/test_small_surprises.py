"""Details that would mislead a person who reads a page or fills in a form."""

from playwright.async_api import expect

from tests.support.billing_site import billing  # noqa: F401
from tests.web.test_failures import ONCE, site  # noqa: F401
from tocsin import Cron, Param
from tocsin.calendar import Calendar, CalendarDates, CalendarWindow

# ruff: noqa: F811


async def test_a_dismissed_night_is_dismissed_on_the_timeline(billing, page):
    billing.declined = {(1, "acme"), (2, "acme")}
    await billing.advance("49h")
    await billing.client.dismiss("pay/bill", run="pay/bill/20250301T010000Z")
    await page.goto(f"{billing.url}/jobs/pay/bill")
    labels = await page.locator("#timeline a.cell").evaluate_all("all => all.map(a => a.title)")
    assert [label.split(": ")[1] for label in labels] == ["Dismissed", "Failed", "Succeeded"]
    await page.goto("about:blank")


async def test_a_holiday_some_weeks_away_is_named(site, page, inspect):
    dates = [CalendarDates("2025-04-18"), CalendarDates("2025-04-21"), CalendarDates("2025-05-01")]
    weekends = [CalendarWindow(["SATURDAY", "SUNDAY"])]
    calendar = Calendar(name="holidays", dates=dates, windows=weekends, crons=["* 12 * * *"])
    await site.client.apply_calendar(calendar)
    await site.create("payroll", schedules=[Cron("0 9 * * MON")], exclusions=["holidays"])
    await page.goto(f"{site.url}/forecast")
    days = ["Fri 2025-04-18", "Mon 2025-04-21", "Thu 2025-05-01"]
    await expect(page.locator("#excluded td strong")).to_have_text(days)
    await inspect("forecast-excluded")
    await page.goto(f"{site.url}/jobs/default/payroll")
    (time,) = await page.locator("#excluded li").all_inner_texts()
    assert time.startswith("2025-04-21 09:00 UTC")
    assert time.endswith("skipped")
    await inspect("job-excluded")
    await page.goto("about:blank")


async def test_every_bad_line_of_a_calendar_is_reported(site, page, click):
    await page.goto(f"{site.url}/calendars/new")
    await page.get_by_label("Name", exact=True).fill("holidays")
    dates = page.get_by_label("Dates", exact=True)
    await dates.fill("2030-02-30\n2030-12-25\nsoon\n2030-05-02 to 2030-05-01")
    await page.get_by_label("Cron expressions").fill("* * 32 12 *")
    await click("Review changes")
    problems = page.locator("#editor .problem")
    await expect(problems).to_have_count(2)
    for line in 1, 3, 4:
        await expect(problems.first).to_contain_text(f"line {line}:")
    await expect(problems.first).not_to_contain_text("line 2:")


async def test_the_command_box_grows_and_a_mistyped_queue_gets_a_warning(site, page, click):
    await page.goto(f"{site.url}/jobs/new")
    await page.get_by_label("Name", exact=True).fill("backup")
    command, review = page.get_by_label("Command", exact=True), page.locator("#review")
    await command.fill("\n".join(f"echo {number}" for number in range(12)))
    assert await command.evaluate("box => box.scrollHeight <= box.clientHeight")
    await page.get_by_label("Queue", exact=True).fill("defualt")
    await click("Review changes")
    await expect(review).to_contain_text("No worker serves the queue defualt")
    await page.keyboard.press("Escape")
    await page.get_by_label("Queue", exact=True).fill("default")
    await click("Review changes")
    await expect(review).to_contain_text("echo 11")
    await expect(review).not_to_contain_text("No worker")


async def test_the_limits_of_a_number_are_shown_as_they_were_written(site, page):
    count = Param("count", "INTEGER", default=3, maximum=10)
    rate = Param("rate", "NUMBER", default=0.1, minimum=0.0000001)
    await site.create("sample", params=[count, rate])
    await page.goto(f"{site.url}/jobs/default/sample/trigger")
    await expect(page.get_by_label("count")).to_have_attribute("max", "10")
    await expect(page.get_by_label("rate")).to_have_attribute("min", "0.0000001")
