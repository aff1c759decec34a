"""A pipeline whose first job has failed, on the pages and in the commands."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.dashboard import Pages, dashboard
from tocsin import After, Cron, RetryPolicy, Worker

FIRST = datetime(2025, 3, 1, tzinfo=UTC)


@pytest.fixture
async def site(monkeypatch):
    """`orders` failed on both days. `report` gave up on the first, and waits on the second."""
    async with dashboard(monkeypatch, FIRST) as (cluster, url):
        site, worker = Pages(cluster, url), Worker()
        worker.add_handler("work", site.work)
        await cluster.serve(worker)
        site.failing.add("orders")
        daily = {"schedules": [Cron("0 2 * * *")], "retry_policy": RetryPolicy(max_attempts=1)}
        await site.create("orders", **daily)
        await site.create("report", needs=["orders"], needs_timeout=timedelta(hours=6), **daily)
        await site.create("publish", after=["report"])
        await site.create("mail", after=["publish"])
        await site.create("cleanup", after=[After("orders", "ANY")])
        await site.create("rollback", after=[After("mail", "FAILURE")])
        await cluster.advance("27h")
        yield site


async def cells(site):
    found, text = {}, await site.page("/grid")
    for state, job in re.findall(r'<a class="cell (\w+)" href="[^"]+" title="(\w+),', text):
        found.setdefault(job, []).append(state)
    return found


async def test_the_overview_names_an_unmet_need_and_has_the_grid_in_its_menu(site):
    text = await site.page("/")
    assert re.search(
        r'(?s)href="/runs/default/report/20250301T020000Z.*?default/orders at .*? failed', text
    )
    assert 'href="/grid"' in text.partition("</nav>")[0]


async def test_the_grid_tells_a_failure_from_what_it_holds_up(site):
    await site.create("newer", after=["orders"])
    assert await cells(site) == {
        "orders": ["failed", "failed"],
        "cleanup": ["succeeded", "succeeded"],
        "report": ["upstream_unmet", "blocked"],
        "publish": ["blocked", "blocked"],
        "mail": ["blocked", "blocked"],
    }
    assert re.search(r"default/mail +B  B\n", site.tocsin("job grid mail --from 2025-03-01").stdout)


async def test_the_plan_names_the_jobs_that_a_repair_starts(site):
    assert "Repair this period" in await site.page("/grid")
    plan = site.tocsin("job repair orders --from 2025-03-01 --dry-run").output
    assert "then default/cleanup, default/report, default/publish" in plan
    site.failing.clear()
    await site.client.repair_undone("orders", from_time=FIRST)
    await site.cluster.advance("1m")
    assert (site.started.count("publish"), site.started.count("mail")) == (2, 2)
    assert {state for row in (await cells(site)).values() for state in row} == {"succeeded"}


async def test_the_page_of_a_blocked_job_offers_to_repair_the_cause(site):
    for job in "report", "publish":
        text = (await site.page(f"/jobs/default/{job}")).partition("Blocked:")[2]
        (body,) = re.findall(r"data-body='([^']*)'>Repair<", text.partition("</p>")[0])
        assert json.loads(body) == {"parent": "default/orders"}
    for job in "orders", "report":
        await site.client.dismiss_failures(job)
    text = (await site.page("/jobs/default/report")).partition("Blocked:")[2]
    assert "dismissed" in text.partition("</p>")[0]
    assert ">Repair<" not in text
    await site.create("copy", after=["orders"])
    assert "Blocked:" not in await site.page("/jobs/default/copy")
