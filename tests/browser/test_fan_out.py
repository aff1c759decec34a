"""A fan-out job's pages: its children's error, its duration, its workers and a partial run."""

from datetime import timedelta

from playwright.async_api import expect

from tests.browser.test_pipelines import DAILY, served  # noqa: F401 - a fixture
from tocsin import Job, Permanent, Worker


async def test_a_failed_host_is_explained_and_tried_alone(served, page, inspect, click):  # noqa: F811
    (cluster, url), main, broken = served, page.locator("main"), {"web2"}

    async def step(ctx):
        await cluster.sleep(3)
        if ctx.host in broken:
            raise Permanent("disk full on /var")

    for host in ("web1", "web2", None):
        worker = Worker(host=host, worker_id=host or "forgotten", labels={"role": "web"})
        worker.add_handler("step", step)
        await cluster.serve(worker)
    await cluster.client.apply_job(
        Job(name="logs", handler="step", schedules=DAILY, each_host=True)
    )
    daily = {"handler": "step", "schedules": DAILY, "needs_timeout": timedelta(days=3)}
    await cluster.client.apply_job(Job(name="sum", needs=["logs"], **daily))
    await cluster.client.apply_job(Job(name="mail", needs=["sum"], **daily))
    await cluster.advance("2d")

    await page.goto(url)
    await expect(main).to_contain_text("Mar 2 2025, 00:00:00 · web2 disk full on /var")
    await expect(page.locator("#undone .effects a")).to_have_text(["default/sum", "default/mail"])
    await expect(page.locator("#undone .effects")).to_contain_text("4 runs waiting")
    await page.wait_for_load_state()
    await inspect("fan-out-overview")
    await page.goto(f"{url}/jobs/default/mail")
    await expect(page.locator("h1")).to_contain_text("Blocked")
    cause = page.get_by_role("link", name="default/logs at Mar 2 2025, 00:00:00 failed")
    await expect(cause).to_have_attribute("href", "/runs/default/logs/20250302T000000Z")
    await page.goto(f"{url}/runs/default/mail/20250302T000000Z")
    await inspect("root-cause")
    await click("Open the failed run", "link")
    await expect(main).to_contain_text("web2: disk full on /var")
    await page.wait_for_load_state()
    await inspect("fan-out-parent")

    await page.goto(f"{url}/queues")
    await expect(page.locator("tr", has_text="Host web1")).to_contain_text("role=web")
    await expect(page.locator("tr", has_text="forgotten")).to_contain_text("No host name")
    await inspect("fan-out-workers")

    broken.clear()
    await page.goto(f"{url}/jobs/default/logs")
    await expect(main).to_contain_text("2 finished runs")
    await click("Trigger with…", "link")
    await page.wait_for_load_state()
    await page.get_by_label("Only these hosts").fill(" web2 ")
    await click("Trigger")
    await expect(page.locator("#question")).to_contain_text("default/logs has undone work")
    await click("Confirm")
    await expect(page.locator("h1")).to_contain_text("Partial")
    await cluster.advance(5)
    await page.goto(f"{url}/jobs/default/logs")
    await expect(page.locator("h1")).to_contain_text("2 undone")  # Both nights still are.
    await expect(page.locator("tr", has_text="Partial")).to_contain_text("Succeeded")
    await inspect("fan-out-job")
