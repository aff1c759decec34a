"""The buttons of a run's page, and of a stuck row, follow the state of the work."""

import re

from tests.support.billing_site import billing  # noqa: F401
from tests.support.dashboard import Pages

# ruff: noqa: F811

RUN = "pay/bill/20250301T010000Z"


async def buttons(site, run):
    heading = re.search(r'(?s)id="heading".*?id="content"', await site.page(f"/runs/{run}"))[0]
    return re.findall(r">([^<>]*)</button>", heading)


async def test_a_dismissed_run_is_shown_as_such_and_offers_no_repair(billing):
    site = Pages(billing.cluster, billing.url)
    billing.declined = {(1, "globex")}
    await billing.advance("5m")
    assert await buttons(site, RUN) == ["Repair", "Dismiss"]
    await site.press(await site.page(f"/runs/{RUN}"), "Dismiss", part="*", note="paid by hand")
    assert await buttons(site, RUN) == ["Run anyway"]
    for path in f"/runs/{RUN}", f"/runs/{RUN}@globex", "/jobs/pay/bill":
        assert "paid by hand" in await site.page(path)
    assert "paid by hand" not in await site.page(f"/runs/{RUN}@acme")
    assert "cell dismissed" in await site.page("/grid?job=pay/bill")


async def test_a_stuck_row_is_being_repaired_while_its_attempt_is_stopped(billing):
    site = Pages(billing.cluster, billing.url)
    billing.hung, billing.stop_s = {(2, "globex")}, 8
    await billing.advance("24h35m")
    part = "pay/bill/20250302T010000Z@globex"
    assert await buttons(site, part) == ["Repair", "Dismiss", "Cancel run"]
    for name, is_stuck in (part, True), (part.replace("globex", "acme"), False):
        assert ('id="stuck"' in await site.page(f"/runs/{name}")) == is_stuck
    assert "Being repaired" not in await site.page("/")
    billing.hung.clear()
    await billing.client.repair_undone("pay/bill")
    page = await site.page("/")
    assert (">Stuck<" in page, "Being repaired" in page) == (True, True)
    await billing.advance("1m")
    assert billing.charges[2, "globex"] == 1
