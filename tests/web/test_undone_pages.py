"""Failed work that is still undone, on the pages and in `doctor`, against a real node."""

import json
from datetime import UTC, datetime

from tests.support.web_steps import ended, page, tocsin, web  # noqa: F401
from tocsin import After, Cron, Job
from tocsin_node.core import schemas

# ruff: noqa: F811


async def test_an_unrepaired_time_and_dropped_runs_are_listed_until_dismissed(web, monkeypatch):
    # As in the previous release, `keep_runs` then drops the fixture's failed run.
    monkeypatch.setattr(schemas, "RETAINS_LISTED_WORK", 99)
    client, past = web.client, datetime(2020, 1, 1, tzinfo=UTC)
    await client.update_job("red/extract", schedules=[Cron("0 0 1 1 *")], keep_runs=1)
    await client.create_job(
        Job(name="red/load", handler="new", queue="red", after=[After("red/extract")])
    )
    await tocsin(web, f"job backfill red/extract --again --from {past:%F} --to {past:%F} --wait")
    await client.update_job("red/extract", handler="new")
    await ended(web, await client.trigger("red/extract"))

    for path in "/", "/jobs/red/extract":
        text = await page(web, path)
        for part in (
            "Jan 1 2020",
            ">Dropped<",
            "1 triggered run",
            "/RepairUndone",
            "/DismissFailures",
        ):
            assert part in text
    assert "2 undone" in await page(web, "/jobs")
    report = await tocsin(web, "doctor")
    assert "job red/extract has 2 items of undone work" in report
    listed = await tocsin(web, "job list red/ --undone")
    assert "2020-01-01 00:00:00Z" in listed
    assert "1 failed triggered run" in listed

    await page(web, "/v1/JobService/DismissFailures", {"name": "red/extract"})
    assert "Nothing needs attention" in await page(web, "/")


async def test_a_repeat_over_http_says_so(web):
    body = {"name": "red/extract", "requestId": "once"}
    answers = [await page(web, "/v1/JobService/TriggerJob", body) for _ in range(2)]
    assert [json.loads(each)["run"].get("repeated", False) for each in answers] == [False, True]
    assert "no new one was created" in await page(web, "/runs/red/extract/manual-once?repeated=1")
