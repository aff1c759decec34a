"""The cluster page of a cluster with shards."""

from playwright.async_api import expect

from tests.shards.test_web_shards import site

__all__ = ["site"]


async def test_the_cluster_page_lists_the_shards(page, inspect, site):
    cluster, web = site
    await web.start_web("n1")
    await page.goto(f"{cluster.config.node('n1').web_url}/cluster")
    await expect(page.locator("main tbody tr")).to_have_count(2)
    await inspect("shards")
