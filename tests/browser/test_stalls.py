"""Blocked jobs on the pages, and an edit that unblocks a waiting run."""

import re
from datetime import UTC, datetime, timedelta

from playwright.async_api import expect

from tests.support.api import free_address
from tocsin import Cron, Job, Permanent, Worker
from tocsin.testing import Cluster
from tocsin_node.runtime.alarms import Alarms
from tocsin_node.web import backend
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings


async def test_blocked_jobs_are_shown_and_an_edit_moves_a_waiting_run(
    page, inspect, click, monkeypatch
):
    monkeypatch.setattr(Alarms, "active", lambda *_, **__: [])  # a stopped clock raises one
    worker, main = Worker(worker_id="batch-1"), page.locator("main")
    worker.handler("send_v2")(lambda ctx: None)

    @worker.handler
    def extract(ctx):
        raise Permanent("warehouse-db:5432 refused the connection")

    hourly = [Cron("0 * * * *")]
    async with Cluster.embedded(now=datetime.now(UTC) - timedelta(hours=3)) as cluster:
        client = cluster.client
        await cluster.serve(worker)
        for job in (
            Job(name="data/extract", handler="extract", schedules=hourly),
            Job(name="data/load", handler="send_v2", after=["data/extract"]),
            Job(name="mail/digest", handler="send", schedules=hourly),
            Job(name="mail/bounces", handler="collect_bounces", schedules=hourly),
            Job(name="reports/sales", handler="render", queue="reports", schedules=hourly),
        ):
            await client.apply_job(job)
        await client.pause_queue("reports", note="disk replacement")
        await cluster.advance("3h")
        monkeypatch.setattr(backend, "open_channel", lambda to, ca: cluster._embedded.wire.dial(to))
        address = free_address()
        async with serving(Settings(endpoints=client.nodes, listen=address)):
            await page.goto(f"http://{address}/jobs/mail/digest/edit")
            await page.locator("[name=handler]").fill("send_v2")
            await click("Review changes")
            await expect(page.locator("#review")).to_contain_text("send_v2")
            await click("Save")
            await page.wait_for_url(lambda url: "/edit" not in url)
            await expect(main).to_contain_text("send_v2")
            for path, text in {
                "": re.compile(r"refused the connection.*Blocks\s*data/load", re.DOTALL),
                "queues": "no worker offers handler 'collect_bounces'",
                "jobs": "queue reports is paused",
                "jobs/data/load": "Blocked: upstream job data/extract failed at",
            }.items():
                await page.goto(f"http://{address}/{path}")
                await expect(main).to_contain_text(text)
                if not path.startswith("jobs"):
                    await inspect(f"blocked-{path or 'overview'}")
            await page.goto(f"http://{address}/jobs/mail/digest")
            await expect(main).not_to_contain_text("Blocked")
            assert {run.handler for run in await cluster.runs("mail/digest")} == {"send_v2"}
            await page.goto("about:blank")


async def test_a_jobs_page_notes_that_its_workers_are_on_one_host(page, inspect, monkeypatch):
    monkeypatch.setattr(Alarms, "active", lambda *_, **__: [])  # a stopped clock raises one
    workers = [Worker(host=host) for host in ("web1", "web2")]
    for worker in workers:
        worker.handler("send")(lambda ctx: None)
    async with Cluster.embedded(now=datetime.now(UTC)) as cluster:
        client, note = cluster.client, page.locator("#single-host")
        await cluster.serve(workers[0])
        await client.apply_job("mail/digest", handler="send", cron="0 0 29 2 *")
        monkeypatch.setattr(backend, "open_channel", lambda to, ca: cluster._embedded.wire.dial(to))
        address = free_address()
        async with serving(Settings(endpoints=client.nodes, listen=address)):
            await page.goto(f"http://{address}/jobs/mail/digest")
            await expect(note).to_contain_text("that can run this job are on web1")
            await expect(page.locator("h1")).to_have_text("digest")  # It has no badge.
            await inspect("single-host")
            await cluster.serve(workers[1])
            await page.reload()
            await expect(page.locator("#recent")).to_be_visible()
            await expect(note).to_have_count(0)
            await page.goto("about:blank")
