"""The usage pages, with teams in each kind of trouble."""

from random import Random

import pytest
from playwright.async_api import expect

from tests.support.api import free_address
from tocsin import Context, Cron, Job, OverlapPolicy, Queue, Worker
from tocsin.testing import Cluster
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.web import backend
from tocsin_node.web.pages import usage
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings

JOBS = {"billing": 12, "checkout": 9, "data-platform": 7, "growth": 3, "ml-research": 2}
JOBS |= {"payments-reconciliation-emea": 5, "reports": 6, "search": 4, "security": 1}
POLICIES = [
    NamespacePolicy("billing", max_jobs=12, max_payload_bytes=28 << 10, max_priority=7),
    NamespacePolicy("checkout", max_jobs=10, max_pending_runs=1000),
    NamespacePolicy("data-platform", max_jobs=500, max_pending_runs=100, max_priority=4),
    NamespacePolicy("search", max_jobs=10),
]


@pytest.fixture
async def teams(monkeypatch):
    worker = Worker(slots=20)

    @worker.handler
    async def work(ctx: Context, text: str):
        await cluster.sleep(Random(ctx.run).choice([1, 2, 40 if "data" in ctx.run else 1]))

    async with Cluster.embedded(now="2027-03-13T09:58:00Z") as cluster:
        await cluster.serve(worker)
        await cluster.client.set_queue(
            Queue(name="data-platform", kind="NAMESPACE", max_concurrent_runs=1)
        )
        for team, count in JOBS.items():
            for number in range(count):
                job = Job(
                    name=f"{team}/job{number}",
                    handler="work",
                    queue="gpu" if team == "ml-research" else "default",
                    payload=Job.json(text="x" * 2000),
                    schedules=[Cron("*/10 * * * *")],
                    overlap_policy=OverlapPolicy.QUEUE_ALL,
                )
                await cluster.client.apply_job(job)
        await cluster.client.pause_queue("growth", kind="NAMESPACE")
        await cluster.advance("12m30s")
        (server,) = cluster._embedded._servers.values()
        for policy in POLICIES:  # the embedded cluster has no access control to set them with
            server.group.replica.state.access.put(policy)
        monkeypatch.setattr(backend, "open_channel", lambda to, ca: cluster._embedded.wire.dial(to))
        monkeypatch.setattr(usage, "PAGE_SIZE", 8)
        address = free_address()
        async with serving(Settings(endpoints=cluster.client.nodes, listen=address)):
            yield f"http://{address}"


async def test_teams_in_trouble_come_first(teams, page, inspect, click):
    rows = page.locator("main tbody tr")
    await page.goto(f"{teams}/jobs")
    await click("Usage", "link")
    await expect(rows.first).to_contain_text("jobs: 12 of 12")
    await expect(rows.nth(1)).to_contain_text("waiting 10m30s (paused)")
    await expect(rows.nth(2)).to_contain_text("ml-research")
    await inspect("usage")
    await click("Next page", "link")
    await expect(rows).to_have_count(1)
    await page.wait_for_load_state()  # the shortcut needs the page's script
    await page.keyboard.type("/bill")
    await expect(rows).to_contain_text(["billing"])
    await click("billing", "link")
    await expect(rows.filter(has_text="Payloads")).to_contain_text("of 28KiB")
    await expect(page.locator("main")).to_contain_text("24 runs started in the last hour")
    await inspect("namespace")
