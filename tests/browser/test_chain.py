"""A run's page shows its chain, and keeps it up to date."""

import pytest
from playwright.async_api import expect

from tests.support.dashboard import dashboard
from tocsin import Job, Worker


@pytest.fixture
async def served(page, monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T00:30:00Z") as served:
        yield served
        await page.goto("about:blank")


async def test_the_chain_is_unfinished_until_its_last_step_ends(served, page, inspect):
    (cluster, url), worker = served, Worker()
    client, chain = cluster.client, page.locator("#chain")
    worker.add_handler("step", lambda ctx: None)
    await cluster.serve(worker)
    upstreams = {"scan": [], "convert": ["scan"], "index": ["scan"], "publish": ["convert"]}
    for name, after in upstreams.items():
        await client.apply_job(Job(name=name, handler="step", after=after))
    await client.pause_job("publish")
    run = await client.trigger("scan")
    await cluster.advance(1)

    await page.goto(f"{url}/runs/{run.name}")
    badges = chain.locator(".badge")
    await expect(badges).to_have_text(["Unfinished", *["Succeeded"] * 3, "Pending"])
    await client.resume_job("publish")
    await cluster.advance(1)
    await expect(badges).to_have_text(["Succeeded"] * 5, timeout=20_000)
    await chain.get_by_role("link", name="convert").click()
    await expect(chain.locator("[aria-current] .name")).to_contain_text("convert")
    await expect(chain.locator("tbody tr")).to_have_count(3)

    await client.delete_job("index", keep_archived_runs=False)
    await cluster.advance(1)
    await page.goto(f"{url}/runs/{run.name}")
    await expect(badges).to_have_text(["Unknown", "Succeeded", "Succeeded", "Unknown", "Succeeded"])
    await inspect("run-chain")
