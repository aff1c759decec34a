"""What Dismiss, Repair and Cancel promise is what happens. Handler calls decide."""

from playwright.async_api import expect

from tests.support.billing_site import CUSTOMERS, billing  # noqa: F401
from tests.web.test_failures import ONCE, site  # noqa: F401

# ruff: noqa: F811

FIRST_NIGHT = "pay/bill/20250301T010000Z"


def charged_once(days, *, but=()):
    return {(day, name): 1 for day in days for name in CUSTOMERS if (day, name) not in but}


async def fail_globex(billing, duration="5m"):
    billing.declined = {(day, "globex") for day in range(1, 10)}
    await billing.advance(duration)
    billing.declined.clear()


async def press(page, name):
    await page.get_by_role("button", name=name, exact=True).first.click()


async def dismiss_whole_run(page, note=""):
    await press(page, "Dismiss")
    await page.get_by_label("What to dismiss").select_option(label="The whole run")
    await page.get_by_label("Note").fill(note)
    await press(page, "Confirm")


async def test_a_dismissal_stops_a_waiting_repair_and_only_run_anyway_starts_it(
    billing, page, inspect
):
    await fail_globex(billing)
    toast = page.locator("#toast")
    await billing.client.pause_queue("default")
    await page.goto(f"{billing.url}/runs/{FIRST_NIGHT}")
    await inspect("run-undone")
    await press(page, "Repair")
    await press(page, "Confirm")
    await expect(toast).to_have_text("Repairing pay/bill")
    await page.goto(f"{billing.url}/jobs/pay/bill")
    await expect(page.locator("#undone")).to_contain_text("Being repaired")
    await dismiss_whole_run(page, "paid <b>by hand</b>")
    await expect(toast).to_have_text("Dismissed. What was waiting will not start.")
    await billing.client.resume_queue("default")
    await billing.advance("1m")
    await page.reload()
    await expect(page.locator("#dismissals")).to_contain_text("paid <b>by hand</b>")
    await expect(page.locator("#grid td .dismissed")).to_have_count(1)
    await inspect("job-dismissed")

    await page.goto(f"{billing.url}/runs?job=pay/bill")
    await expect(page.locator("tbody .badge")).to_have_text(["Dismissed"])
    await expect(page.locator("[name=selected]")).to_have_count(0)
    await page.goto(f"{billing.url}/grid?job=pay/bill")
    await expect(page.locator("td .cell.dismissed")).to_have_count(1)
    await expect(page.locator("td .cell.blocked")).to_have_count(0)
    await expect(page.locator("[data-rpc$=RepairUndone]")).to_have_count(0)
    await page.goto(f"{billing.url}/runs/{FIRST_NIGHT}")
    await expect(page.locator("#dismissed")).to_contain_text("paid <b>by hand</b>")
    await expect(page.locator("#heading button")).to_have_text(["Run anyway"])
    await inspect("run-dismissed")
    await press(page, "Run anyway")
    await expect(page.locator("#question")).to_contain_text("This run was dismissed")
    await billing.advance("1m")
    assert (billing.charges, billing.reports) == (charged_once([1], but=[(1, "globex")]), {})

    await press(page, "Confirm")
    await expect(toast).to_have_text("The run will be retried")
    await billing.advance("1m")
    assert (billing.charges, billing.reports) == (charged_once([1]), {1: 1})
    await page.goto("about:blank")


async def test_each_of_two_tabs_reports_what_its_request_has_done(billing, page):
    await fail_globex(billing, "25h")
    other = await page.context.new_page()
    for tab in page, other:
        await tab.goto(f"{billing.url}/runs/{FIRST_NIGHT}")
    await press(page, "Dismiss")
    await page.get_by_label("What to dismiss").select_option(label="The whole run")
    await expect(page.locator("#question")).to_contain_text("This work will not run")
    await press(other, "Repair")
    await press(other, "Confirm")
    await expect(other.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance("1m")
    await press(page, "Confirm")
    await expect(page.locator("#question")).to_contain_text("Nothing is left to dismiss")

    for tab in page, other:
        await tab.goto(f"{billing.url}/runs/pay/bill/20250302T010000Z")
    await press(page, "Repair")
    await expect(page.locator("#confirm")).to_contain_text("run 1 part")
    await dismiss_whole_run(other)
    await expect(other.locator("#toast")).to_have_text("Dismissed.")
    await press(page, "Confirm")
    await expect(page.locator("#question")).to_contain_text("nothing to start")
    await expect(page.locator("#question")).to_contain_text("was dismissed")
    await billing.advance("1m")
    assert (billing.charges, billing.reports) == (charged_once([1, 2], but=[(2, "globex")]), {1: 1})
    for tab in page, other:
        await tab.goto("about:blank")


async def test_one_deliberate_choice_dismisses_a_customer_on_every_night(billing, page, inspect):
    await fail_globex(billing, "49h")
    await page.goto(f"{billing.url}/jobs/pay/bill")
    await press(page, "Dismiss")
    await expect(page.get_by_role("button", name="Confirm")).to_be_disabled()  # without a choice
    await page.get_by_label("What to dismiss").select_option("globex")
    await page.get_by_label("In every run").check()
    await expect(page.locator("#affected li")).to_have_count(3)
    await page.get_by_label("Note").fill("account closed")
    await page.keyboard.press("Enter")
    await billing.advance("1m")
    assert billing.reports == {}
    await inspect("dismiss-part")
    await press(page, "Confirm")
    await expect(page.locator("#toast")).to_have_text("Dismissed 3 items. This starts pay/report.")
    await billing.advance("1m")
    assert billing.charges == charged_once([1, 2, 3], but=[(day, "globex") for day in (1, 2, 3)])
    assert billing.reports == {1: 1, 2: 1, 3: 1}
    await page.goto(f"{billing.url}/runs/{FIRST_NIGHT}")
    await expect(page.locator("#dismissed")).to_contain_text("globex was dismissed")
    await page.goto("about:blank")


async def test_a_hanging_run_is_repaired_from_its_page_before_it_is_stuck(billing, page, inspect):
    billing.hung, billing.snooze = {(1, "initech")}, "1s"
    await billing.advance("70s")
    assert await billing.client.list_undone() == []
    await page.goto(f"{billing.url}/runs/{FIRST_NIGHT}")
    await expect(page.locator("#heading button")).to_have_text(["Repair", "Dismiss", "Cancel run"])
    await inspect("run-hanging")
    await press(page, "Cancel run")
    await expect(page.locator("#question")).to_contain_text("Its work stays undone until you")
    await press(page, "Back")
    billing.hung.clear()
    await press(page, "Repair")
    await expect(page.locator("#confirm")).to_contain_text("may already have had its effect")
    await press(page, "Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance("1m")
    assert (billing.charges, billing.reports) == (charged_once([1]), {1: 1})
    assert {len(keys) for keys in billing.keys.values()} == {1}
    await page.goto("about:blank")


async def test_timers_are_named_by_key_and_their_dialogs_tell_what_happens(site, page, inspect):
    await site.create("ingest", overlap_policy="ALLOW", **ONCE)
    for key in "trial-7", "trial-8":
        await site.client.trigger("ingest", key=key)
        await site.cluster.advance(1)
    later = await site.client.trigger("ingest", key="trial-9", delay="1m")
    site.failing.clear()
    site.started.clear()
    await page.goto(f"{site.url}/runs/{later.name}")
    await press(page, "Cancel run")
    await expect(page.locator("#question")).to_contain_text("will not be done, and is not listed")
    await press(page, "Confirm")
    await expect(page.locator("#toast")).to_contain_text("will not be done")

    await site.client.pause_queue("default")
    await page.goto(site.url)
    await expect(page.locator("#undone .entry a")).to_have_text(["trial-7", "trial-8"])
    await press(page, "Repair all")
    await expect(page.locator("#confirm")).to_contain_text("trial-8")
    await press(page, "Confirm")
    await expect(page.get_by_text("Being repaired")).to_have_count(2)
    await press(page, "Dismiss")
    await expect(page.locator("#question")).to_contain_text("Dismiss trial-7 of default/ingest?")
    await inspect("dismiss-timer")
    await press(page, "Back")
    await press(page, "Dismiss all")
    await press(page, "Confirm")
    await expect(page.locator("#toast")).to_contain_text("Dismissed 2 items. What was waiting")
    await site.client.resume_queue("default")
    await site.cluster.advance("2m")
    assert site.started == []
    await page.goto("about:blank")
