"""The dashboard's confirmations count what goes, and its subscriptions outlive a prune."""

from tests.support.dashboard import asking
from tests.support.web_steps import page, tocsin
from tests.web.test_history import web  # noqa: F401
from tocsin import Cron, Job, Notify

# ruff: noqa: F811


async def deletion(web, name):
    return await page(web, "/dialog", asking("JobService/DeleteJob", {"name": name}))


async def test_confirmations_count_timers_failed_runs_and_archived_runs(web):
    timer = await web.client.trigger("red/a", delay="1h")
    counts = "1 future timer and 1 failed run"
    effects = await deletion(web, "red/a")
    assert f"This deletes {counts}." in effects
    assert "Its history has 2 archived runs." in effects
    cancel = asking("RunService/CancelRuns", {"names": [timer.name]})
    assert "Cancel the future timer" in await page(web, "/dialog", cancel)
    selection = cancel | {"body": {}, "selected": [timer.name]}
    assert "1 run, including 1 future timer?" in await page(web, "/dialog", selection)
    assert counts in await tocsin(web, "job delete red/a --cancel-running --yes")

    await web.client.create_job(Job(name="red/ops", handler="h", queue="red", notify=Notify()))
    await web.client.trigger("red/ops", delay="1h")
    assert "This deletes 1 future timer." in await deletion(web, "red/ops")
    assert "tocsin.owner: user" in await page(web, "/subscriptions/new")


async def test_a_deletion_says_what_becomes_of_each_kind_of_dependant(web):
    common = {"handler": "h", "queue": "red"}
    yearly = {"schedules": [Cron("@yearly")], **common}
    await web.client.create_job(Job(name="red/load", **yearly))
    await web.client.create_job(Job(name="red/sum", needs=["red/load"], **yearly))
    await web.client.create_job(Job(name="red/mail", after=["red/load"], **common))
    effects = await deletion(web, "red/load")
    assert "Each run of red/sum would wait for it, and then fail." in effects
    assert ">red/mail would no longer be triggered" in effects
