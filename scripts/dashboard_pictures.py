"""Takes the manual's picture of the dashboard, and optionally one of every page.

    make pictures                      # docs/images/dashboard.png
    make pictures ARGS='--pages DIR'   # every page instead, at desktop and phone widths

The cluster runs in this process, on virtual time, with access control and an archive.
"""

import argparse
import asyncio
import contextlib
import logging
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from playwright.async_api import Page, async_playwright
from scripts import pay_team

from tests.browser.conftest import FLAGS, LOOPBACK_ONLY
from tests.product_sim import site
from tests.support.api import free_address
from tocsin._transport.channel import Nodes, Router
from tocsin._transport.credentials import Credentials
from tocsin.testing import Cluster
from tocsin_node.config._sections import ArchiveConfig
from tocsin_node.embedded import cluster as embedded
from tocsin_node.runtime.alarms import Alarms
from tocsin_node.web import backend
from tocsin_node.web.pages import view
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings

PICTURE = Path("docs/images/dashboard.png")
WIDTHS = 1280, 390
TEAM_PAGES = {
    "overview": "/",
    "jobs": "/jobs",
    "job": "/jobs/pay/bill",
    "job-without-worker": "/jobs/pay/export-ledger",
    "job-of-timers": "/jobs/pay/remind",
    "job-history": "/jobs/pay/bill/history",
    "job-graph": "/jobs/pay/bill/graph",
    "job-backfill": "/jobs/pay/bill/backfill",
    "job-trigger": "/jobs/pay/remind/trigger",
    "changes": "/changes?namespace=pay",
    "runs": "/runs",
    "subscription": "/jobs/pay/on-call",
    "run-dismissed": f"/runs/{pay_team.DISMISSED_RUN}",
    "run-failed": f"/runs/{pay_team.FAILED_RUN}",
    "run-stuck": f"/runs/{pay_team.STUCK_RUN}",
    "grid": "/grid?job=pay/bill",
    "forecast": "/forecast",
    "calendars": "/calendars",
    "calendar": "/calendars/pay/bank-holidays",
    "subscriptions": "/subscriptions",
    "queues": "/queues",
    "tokens": "/tokens",
    "new-job": "/jobs/new",
    "new-calendar": "/calendars/new",
    "new-subscription": "/subscriptions/new",
}
ADMIN_PAGES = {
    "admin-overview": "/",
    "usage": "/usage",
    "cluster": "/cluster",
    "access": "/access?show=admin",
}


class SecuredCluster(Cluster):
    """Its client and workers use the token in `token`, which is an admin's at first."""

    token = site.ROOT_TOKEN

    def _pool(self) -> Router:
        nodes = self._embedded.addresses
        file = SimpleNamespace(current=lambda: Credentials("product", nodes, "", self.token))
        return Router(
            Nodes(nodes, credentials=file),
            dial=self._embedded.wire.dial,
            wall_ms=self._embedded.wall_ms,
        )


@contextlib.asynccontextmanager
async def dashboard() -> AsyncIterator[tuple[SecuredCluster, str]]:
    """Yields a cluster and the URL of its dashboard."""
    config = replace(site.config({"runs_per_job": 1_000}), archive=ArchiveConfig(enabled=True))
    with patch.object(embedded, "_config", lambda _: config):
        nodes = embedded.EmbeddedCluster(nodes=3, now_ms=pay_team.START_MS, patience_s=60)
    clock = SimpleNamespace(now=lambda zone: datetime.fromtimestamp(nodes.wall_ms() / 1_000, zone))
    with (
        patch.object(view, "datetime", clock),
        patch.object(Alarms, "active", lambda *_, **__: []),  # A stopped clock raises one.
        patch.object(backend, "open_channel", lambda to, ca: nodes.wire.dial(to)),
    ):
        address = free_address()
        settings = Settings(
            endpoints=nodes.addresses, listen=address, cluster_id="product", ca=bytes
        )
        async with SecuredCluster(nodes) as cluster, serving(settings):
            yield cluster, f"http://{address}"


@contextlib.asynccontextmanager
async def browser(url: str) -> AsyncIterator[Page]:
    async with async_playwright() as playwright:
        chromium = await playwright.chromium.launch(
            executable_path=shutil.which("chromium") or shutil.which("chromium-browser"),
            args=[*FLAGS.split(), LOOPBACK_ONLY],
        )
        yield await chromium.new_page(
            base_url=url, timezone_id="UTC", viewport={"width": WIDTHS[0], "height": 800}
        )
        await chromium.close()


async def log_in(page: Page, token: str) -> None:
    await page.context.clear_cookies()
    await page.goto("/login")
    await page.get_by_label("Token").fill(token)
    await page.keyboard.press("Enter")
    await page.locator("#logout").wait_for(state="attached")


async def save_overview(page: Page, owner: str) -> None:
    await log_in(page, owner)
    await page.wait_for_load_state()
    height = await page.evaluate("document.documentElement.scrollHeight")
    await page.set_viewport_size({"width": WIDTHS[0], "height": height})  # The menu fills it.
    await page.screenshot(path=PICTURE)


async def save(page: Page, folder: Path, name: str, *, is_dialog: bool = False) -> None:
    for width in WIDTHS:
        await page.set_viewport_size({"width": width, "height": 800})
        await page.screenshot(path=folder / f"{name}-{width}.png", full_page=not is_dialog)


async def save_pages(page: Page, folder: Path, owner: str) -> None:
    await page.goto("/login")
    await save(page, folder, "login")
    for token, pages in (site.ROOT_TOKEN, ADMIN_PAGES), (owner, TEAM_PAGES):
        await log_in(page, token)
        for name, path in pages.items():
            await page.goto(path)
            await save(page, folder, name)

    await page.goto("/jobs/pay/bill/edit")
    await page.get_by_label("Cron expression").fill("0 3 * * *")
    await page.get_by_role("button", name="Review changes").click()
    await page.locator("#review ins").first.wait_for()
    await save(page, folder, "review", is_dialog=True)


async def main(folder: Path | None) -> None:
    async with dashboard() as (cluster, url):
        team = pay_team.Team(cluster)
        await team.work_for_three_days()
        if folder is not None:
            await team.break_more()
        async with browser(url) as page:
            if folder is None:
                await save_overview(page, team.owner)
            else:
                await save_pages(page, folder, team.owner)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--pages", type=Path, metavar="DIR", help="save every page here instead")
    logging.disable(logging.WARNING)  # The team's failures are intended.
    asyncio.run(main(parser.parse_args().pages))
