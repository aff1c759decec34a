"""A page that selects one job's times uses that job's days, whatever the user's zone."""

import html

from tests.support.dashboard import Pages, dashboard


async def test_the_grid_and_the_backfill_form_are_in_the_jobs_zone(monkeypatch):
    async with dashboard(monkeypatch, "2025-07-07T12:00:00Z") as (cluster, url):
        site = Pages(cluster, url)
        await cluster.client.apply_job("bill", handler="h", cron="0 1 * * *", tz="Europe/Berlin")
        await cluster.client.apply_job("report", handler="h", after=["bill"])
        for name in "bill", "report":
            grid = await site.page(f"/grid?job=default/{name}&from=2025-07-05&to=2025-07-05")
            assert "Sat Jul 5 to Sat Jul 5, Europe/Berlin" in grid
            assert '<select id="zone"><option>UTC</option>' in grid
        form = await site.page("/jobs/default/bill/backfill?from=2025-07-05&again=on")
        assert "From (Europe/Berlin)" in form
        assert "2025-07-04T22:00:00Z" in html.unescape(form)
