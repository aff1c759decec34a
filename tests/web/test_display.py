"""The job list's filter for blocked jobs, and the overview after an edit."""

import re

import aiohttp

from tests.support.dashboard import Pages, dashboard
from tocsin import Job
from tocsin_node.web.pages.rendering import TEMPLATES


async def test_the_filter_finds_blocked_jobs_beyond_the_first_page(monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T12:00:00Z") as (cluster, url):
        await cluster.client.apply_jobs(Job(name=f"a{n}", handler="work") for n in range(60))
        await Pages(cluster, url).create("z", queue="paused")
        await cluster.client.pause_queue("paused")
        await cluster.client.trigger("z")
        page = await Pages(cluster, url).page("/jobs?show=blocked")
        assert re.findall(r'class="name" href="/jobs/([^"]+)', page) == ["default/z"]


async def test_an_edit_of_the_queue_strands_no_run(monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T12:00:00Z") as (cluster, url):
        pages = Pages(cluster, url)
        await pages.create("a", queue="old")
        await pages.run("a")
        await pages.create("a", queue="new")
        await cluster.advance("5m")
        assert [run.queue for run in await cluster.runs("a")] == ["new"]
        assert "Stranded" not in await pages.page("/")


async def test_a_bulk_retry_leaves_out_a_cancelled_key_unless_asked(monkeypatch):
    async with dashboard(monkeypatch, "2025-03-01T12:00:00Z") as (cluster, url):
        pages, client = Pages(cluster, url), cluster.client
        await pages.create("a")
        kept, other = [await client.trigger("a", key=key, delay="1d") for key in "kl"]
        await client.cancel_by_key("a", "k")
        await client.cancel_runs([other.name])
        page = await pages.page("/runs")
        assert re.findall(r'name="selected" value="([^"]+)', page) == [other.name]
        assert page.count("(key cancelled)") == 1
        assert "which was cancelled" in await pages.page(f"/runs/{kept.name}")

        async def retry(**options):
            body = {"filter": "*", "validateOnly": True, **options}
            async with aiohttp.request(
                "POST", f"{url}/v1/RunService/RetryRuns", json=body
            ) as response:
                answer = await response.json()
                assert response.status == 200, answer
            return int(answer["matchedCount"]), int(answer.get("cancelledKeyCount", 0))

        assert [await retry(), await retry(includeCancelledKeys=True)] == [(1, 1), (2, 0)]


def test_a_duration_is_rounded_before_its_unit_is_chosen():
    shown = map(TEMPLATES.filters["elapsed"], (-0.002, 0.1 + 0.2, 0.9996, 1.2345, 59.97))
    assert list(shown) == ["0ms", "300ms", "1s", "1.23s", "1m 0s"]
