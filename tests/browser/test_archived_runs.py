"""A failed run that has left the cluster's memory must not lead to repeated work."""

import re

import pytest
from playwright.async_api import expect

from tests.support.billing_site import CUSTOMERS, billing  # noqa: F401
from tests.web.test_history import OLD, web  # noqa: F401
from tocsin import NotFound

# ruff: noqa: F811


async def test_an_archived_run_does_not_advise_running_its_period_again(web, page):
    await page.goto(f"{web.config.node('n1').web_url}/runs/{OLD}")
    await page.get_by_label("Token").fill(web.token)
    await page.keyboard.press("Enter")
    await expect(page.locator("main")).to_contain_text("This run is from the archive")
    await expect(page.locator("main")).not_to_contain_text(
        re.compile("period|--from"), use_inner_text=True
    )
    await expect(page.get_by_role("button", name=re.compile("Retry|Run"))).to_have_count(0)
    await page.goto("about:blank")


async def test_running_an_evicted_night_again_charges_only_who_failed(billing, page, click):
    await billing.client.update_job("pay/bill", keep_runs=1)
    billing.declined = {(1, "globex"), (2, "acme")}
    await billing.advance("49h")
    with pytest.raises(NotFound):
        await billing.client.get_run("pay/bill/20250301T010000Z", with_archived=False)
    billing.declined.clear()

    await page.goto(f"{billing.url}/grid?job=pay/bill")
    await click("Repair this period")
    await click("Confirm")
    await expect(page.locator("#toast")).to_have_text("Repairing pay/bill")
    await billing.advance("5m")
    assert billing.charges == {(day, name): 1 for day in (1, 2, 3) for name in CUSTOMERS}
    assert {len(keys) for keys in billing.keys.values()} == {1}
    await page.goto("about:blank")
