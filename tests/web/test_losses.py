"""The dashboard's confirmations count what goes, and its subscriptions outlive a prune."""

from tests.support.web_steps import page, tocsin
from tests.web.test_history import web  # noqa: F401
from tocsin import Job, Notify

# ruff: noqa: F811


async def test_confirmations_count_timers_failed_runs_and_archived_runs(web):
    timer = await web.client.trigger("red/a", delay="1h")
    counts = "1 future timer, 1 failed run and 2 archived runs"
    assert f"its unfinished runs? This deletes {counts}." in await page(web, "/jobs/red/a/edit")
    assert "Cancel this future timer?" in await page(web, f"/runs/{timer.name}")
    assert (await page(web, "/runs")).count("data-timer") == 1
    assert counts in await tocsin(web, "job delete red/a --cancel-running")

    await web.client.create_job(Job(name="red/ops", handler="h", queue="red", notify=Notify()))
    await web.client.trigger("red/ops", delay="1h")
    assert "deliveries? This deletes 1 future timer." in await page(web, "/jobs/red/ops/edit")
    assert "tocsin.owner: user" in await page(web, "/subscriptions/new")
