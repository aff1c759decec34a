"""A hung part, the job that it makes late, its runbook, and the question before a trigger."""

from collections import Counter

from playwright.async_api import expect

from tests.support.dashboard import FOREVER_S
from tests.web.test_failures import site  # noqa: F401
from tocsin import Cron, Job, Worker

# ruff: noqa: F811

RUNBOOK = "https://wiki.example/pay/billing?tab=on-call"


async def test_a_late_job_leads_to_its_hung_part(site, page, inspect, click):
    worker = Worker()

    @worker.handler
    async def bill(ctx):
        if ctx.part == "13":
            await site.cluster.sleep(FOREVER_S)

    await site.cluster.serve(worker)
    job = Job(
        name="pay/bill",
        handler="bill",
        description=f"Charges <b>each</b> customer (runbook: {RUNBOOK}).",
        schedules=[Cron("*/2 * * * *")],
        overlap_policy="QUEUE_ALL",
        parts=40,
    )
    await site.client.apply_job(job)
    await site.cluster.advance("10m")
    await page.goto(site.url)
    await expect(page.locator(".attention a", has_text="pay/bill")).to_have_count(1)
    await inspect("late-job")
    await click("20250301T010000Z", "link")
    await expect(page.locator("main tbody .name").first).to_have_text("13")
    await inspect("hung-part")
    await page.goto(f"{site.url}/jobs/pay/bill")
    await expect(page.get_by_role("link", name=RUNBOOK)).to_have_attribute("href", RUNBOOK)
    await expect(page.locator("#heading")).to_contain_text("Charges <b>each</b> customer")
    await inspect("runbook-link")
    await page.goto("about:blank")


async def test_every_trigger_of_all_parts_asks_first(site, page, inspect, click):
    worker, calls, question = Worker(), Counter(), page.locator("#question")

    @worker.handler
    async def bill(ctx):
        calls[ctx.part] += 1

    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="pay/bill", handler="bill", parts=["ann", "bob"]))
    for path in "/jobs", "/jobs/pay/bill/trigger", "/jobs/pay/bill":
        await page.goto(site.url + path)
        if path == "/jobs":
            await page.get_by_label("Select pay/bill").check()
        await click("Trigger")
        await expect(question).to_contain_text("all parts of pay/bill again, with new idempotency")
        await click("Back")
    await site.cluster.advance(5)
    assert not calls

    await click("Trigger")
    await inspect("trigger-question")
    await click("Confirm")
    await page.wait_for_url("**/runs/pay/bill/*")
    await site.cluster.advance(5)
    assert calls == {"ann": 1, "bob": 1}
    await page.goto("about:blank")
