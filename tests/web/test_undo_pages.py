"""What the dashboard shows after a rollback, against a real node."""

import asyncio
import re

from tests.support.dashboard import asking
from tests.support.web_steps import page, tocsin, web  # noqa: F401
from tocsin import Cron, Job

# ruff: noqa: F811


async def test_a_paused_namespace_names_the_step_before_its_resume(web):
    await tocsin(web, "namespace pause red --team")
    await web.client.apply_job("red/tick", handler="new", queue="red", cron="* * * * * *")
    async for _ in web.client.watch_runs("red/tick"):
        if [run async for run in web.client.list_runs("red/tick")]:
            break
    assert "job reconcile" not in await page(web, "/usage?namespace=red")
    await web.client.update_job("red/tick", cron="@yearly")
    text = await page(web, "/usage?namespace=red")
    assert "Waiting runs of red/tick" in text
    await tocsin(web, re.search("tocsin (job reconcile [^<]*)", text)[1])
    assert "job reconcile" not in await page(web, "/usage?namespace=red")


async def test_the_grid_and_its_repair_name_a_gap(web):
    every_second = [Cron("* * * * * *")]
    job = Job(
        name="red/tick", handler="new", queue="red", schedules=every_second, latest_only=False
    )
    await web.client.create_job(job)
    deletion = asking("JobService/DeleteJob", {"name": job.name})
    assert 'name="erase"' in await page(web, "/dialog", deletion)
    await web.client.delete_job(job.name, cancel_active_runs=True)
    await asyncio.sleep(1.1)  # One of its times passes.
    await web.client.create_job(job)
    assert "tocsin job repair red/tick --gap" in await page(web, "/grid?job=red/tick")
    period = {"parent": job.name, "fromTime": "2020-01-01T00:00:00Z"}
    plan = await page(web, "/dialog", asking("JobService/RepairUndone", period))
    assert re.search(r"tocsin job repair red/tick --from \S+ --to \S+ --gap", plan)
