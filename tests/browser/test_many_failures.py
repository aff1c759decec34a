"""Understanding many failures, finding them, and choosing among them."""

import re

import pytest
from playwright.async_api import expect

from tests.support.billing_site import billing  # noqa: F401
from tests.support.dashboard import FOREVER_S
from tests.web.test_failures import site  # noqa: F401
from tocsin import Job, Permanent, Trigger, Worker

# ruff: noqa: F811

MARKUP = "<img src=x onerror=alert()>"
# An embedded cluster stores no logs. This one has some output, and its worker never closes it.
OPEN_LOG = """window.EventSource = class extends EventTarget {
    constructor() {
        super();
        const data = JSON.stringify({offset: 0, text: "working"});
        setTimeout(() => this.dispatchEvent(new MessageEvent("output", {data})));
    }
    close() {}
}"""


@pytest.fixture
async def shop(site, page, caplog):
    """Its handler fails with the message in `errors` for its order or part, if there is one."""
    caplog.set_level("CRITICAL")
    worker = Worker(slots=100, capture_logging=False)
    site.errors, site.shipped = {}, []

    @worker.handler
    async def ship(ctx, order=None, note=""):
        work = ctx.part or order
        if work in site.errors:
            raise Permanent(site.errors[work])
        site.shipped.append(work)

    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="ship", handler="ship", overlap_policy="ALLOW"))
    yield site
    await page.goto("about:blank")


async def confirm(shop, page, click, outcome):
    await click("Confirm")
    await expect(page.locator("#toast")).to_contain_text(outcome)
    await shop.cluster.advance(2)


async def test_two_hundred_failures_are_counted_by_cause_and_one_cause_is_retried(
    shop, page, inspect, click
):
    shop.errors = {order: f"order {order} has no address" for order in range(197)}
    shop.errors |= dict.fromkeys(range(197, 200), f"the bank answered {MARKUP}")
    orders = [Trigger("ship", args={"order": order, "note": MARKUP}) for order in range(200)]
    await shop.client.trigger_many(orders)
    await shop.cluster.advance(2)
    causes = page.locator(".causes > li")
    for name, path in ("job", "/jobs/default/ship"), ("overview", "/"):
        await page.goto(shop.url + path)
        await expect(causes.locator("strong")).to_have_text(["197 runs", "3 runs"])
        await expect(causes.first).to_contain_text("order * has no address")
        await expect(causes.last).to_contain_text(f"the bank answered {MARKUP}")
        await expect(causes.last).to_contain_text(f'{{"order":199,"note":"{MARKUP}"}}')
        await inspect(f"causes-{name}")
    await expect(page.locator("#count-undone")).to_have_text("Undone200in 1 job")

    shop.errors.clear()
    await click("3 runs", "link")
    await page.get_by_label("Select all on this page").check()
    await click("Retry")
    await confirm(shop, page, click, "3 runs")
    assert sorted(shop.shipped) == [197, 198, 199]

    await page.goto(shop.url)
    await expect(page.locator("#count-undone b")).to_have_text("197")
    await click("List each one", "link")
    await expect(page.locator("#undone .entry .mono")).to_have_count(25)


async def test_a_search_finds_an_argument_an_error_and_a_key_with_an_equals_sign(shop, page):
    shop.errors = {4711: "the parcel is too heavy"}
    heavy = await shop.client.trigger("ship", args={"order": 4711}, request_id="heavy")
    keyed = await shop.client.trigger(
        "ship", args={"order": 1, "note": "Zoë"}, key="order=17", request_id="keyed"
    )
    await shop.cluster.advance(1)
    searches = {"4711": heavy, '"Too Heavy"': heavy, "order=17": keyed, "zoë": keyed}
    for words, run in searches.items():
        await page.goto(f"{shop.url}/runs?q={words}")
        await expect(page.locator("tbody a.name")).to_have_attribute("href", f"/runs/{run.name}")


async def test_any_of_forty_failed_parts_is_dismissed_or_repaired_where_it_is_shown(
    shop, page, inspect, click
):
    names = [f"shop-{number:03}" for number in range(60)]
    shop.errors = {name: f"{name} has no card" for name in names[:40]}
    await shop.client.apply_job(Job(name="ship", handler="ship", parts=names))
    run = await shop.client.trigger("ship")
    await shop.cluster.advance(2)
    await page.goto(shop.url)
    await expect(page.locator(".causes > li")).to_contain_text(["40 parts"])
    await inspect("causes-parts")

    await page.goto(f"{shop.url}/runs/{run.name}")
    await expect(page.locator("main")).to_contain_text("20 of 60 are shown")
    await inspect("parts-run")
    await click("Dismiss")
    await expect(page.locator("#confirm option[data-part]")).to_have_count(40)
    await page.get_by_label("What to dismiss").select_option("shop-025")
    await expect(page.locator("#question")).to_contain_text("only shop-025")
    await confirm(shop, page, click, "Dismissed")

    await click("All 39 that failed", "link")
    await expect(page.get_by_role("button", name="Dismiss part")).to_have_count(39)
    await page.locator("tr", has_text="shop-011").get_by_text("Dismiss part").click()
    await confirm(shop, page, click, "Dismissed")

    await page.goto(f"{shop.url}/runs?q=shop-012+card")
    await inspect("parts-search")
    await page.locator("#parts a.name").click()
    await inspect("parts-own-page")
    await click("Dismiss")
    await confirm(shop, page, click, "Dismissed")
    await expect(page.get_by_role("button", name="Repair")).to_have_count(0)

    shop.errors.clear()
    await page.goto(f"{shop.url}/runs/{run.name}@shop-030")
    await click("Repair")
    await confirm(shop, page, click, "Repairing")
    assert sorted(shop.shipped) == sorted({*names} - {"shop-011", "shop-012", "shop-025"})


async def test_a_dialog_says_when_it_offers_only_some_parts(shop, page, click):
    shop.errors = {str(number): "no card" for number in range(105)}
    await shop.client.apply_job(Job(name="ship", handler="ship", parts=105))
    await shop.client.trigger("ship")
    await shop.cluster.advance(2)
    await page.goto(shop.url)
    await click("Dismiss")
    await expect(page.locator("#confirm")).to_contain_text(re.compile(r"offers 10\d of 105 parts"))


async def test_failed_nights_block_the_report_after_a_later_success(billing, page):
    billing.declined = {(day, "acme") for day in (1, 2, 3)}
    await billing.advance("73h")
    assert billing.reports == {4: 1}
    for path in "/jobs/pay/bill", "/":
        await page.goto(billing.url + path)
        await expect(page.locator("#undone .effects")).to_have_text("Blockspay/report")
    await expect(page.locator("#count-undone b")).to_have_text("3")
    await page.goto("about:blank")


async def test_due_timers_are_all_counted_and_a_dismissed_one_keeps_its_key(shop, page):
    await shop.client.apply_job(Job(name="remind", handler="absent"))
    timers = [await shop.client.trigger("remind", key=f"trial-{n}", delay="1m") for n in range(4)]
    await shop.cluster.advance("5h")
    await page.goto(shop.url)
    await expect(page.locator("#undone .entry")).to_contain_text("3 more runs are due too")
    await expect(page.locator("#count-undone b")).to_have_text("4")
    await shop.client.dismiss("remind", run=timers[2].name)
    await page.goto(f"{shop.url}/jobs/default/remind")
    await expect(page.locator("#dismissals a")).to_have_text("trial-2")


async def test_the_attempts_of_a_repaired_hang_have_different_names(shop, page):
    worker, calls = Worker(), []

    @worker.handler
    async def hang(ctx):
        calls.append(ctx.attempt)
        if len(calls) == 1:
            await shop.cluster.sleep(FOREVER_S)

    await shop.cluster.serve(worker)
    await shop.client.apply_job(Job(name="hang", handler="hang"))
    run = await shop.client.trigger("hang")
    await shop.cluster.advance(1)
    await shop.client.repair_undone("default/hang", run=run.name)
    await shop.cluster.advance("1m")
    await page.add_init_script(OPEN_LOG)
    await page.goto(f"{shop.url}/runs/{run.name}")
    attempts = page.locator("tbody a.name")
    await expect(attempts).to_have_text(["Attempt 1", "Attempt 1, restart 1"])
    await attempts.first.click()
    await expect(page.locator("#log-text")).to_have_text("working")
    await expect(page.locator("#log-state")).to_have_text("Ended · more output may still arrive")
