"""Which work settles a row, and that a row of skipped times outlasts its schedule."""

import pytest

from tests.support.nights import HOURLY, nights  # noqa: F401
from tocsin import Worker
from tocsin.calendar import Calendar

# ruff: noqa: F811


@pytest.mark.parametrize(
    ("given", "settles"), [({}, True), ({"who": "all"}, True), ({"who": "acme"}, False)]
)
async def test_only_a_trigger_with_the_same_input_settles_a_time(nights, given, settles):
    async def export(ctx, who: str):
        await nights.work(ctx)

    worker = Worker()
    worker.add_handler("export", export)
    await nights.cluster.serve(worker)
    await nights.job("a", handler="export", params={"who": {"default": "all"}})
    nights.broken.add("a 01T01")
    await nights.to("01T02:00")
    await nights.client.trigger("pay/a", params=given)
    await nights.to("01T03:00")
    assert nights.done == ["a -"]
    assert await nights.listed() == ["a 01T01: failed"] * (not settles)


@pytest.mark.parametrize("overlap", ["allow", "queue_one", "per_key"])
async def test_a_newer_run_settles_its_key_only_under_per_key(nights, overlap):
    await nights.job("mail", cron="", overlap=overlap)
    nights.broken.add("mail -")
    await nights.client.trigger("pay/mail", key="acme")
    await nights.to("01T01:00")
    newer = await nights.client.trigger("pay/mail", key="acme", delay="30d")
    plan = await nights.client.repair_undone("pay/mail", validate_only=True)
    expected_count = 0 if overlap == "per_key" else 1
    assert await nights.listed() == ["mail -: failed"] * expected_count
    assert sum(newer.name in note for note in plan.notes) == plan.run_count == expected_count
    await nights.client.cancel_by_key("pay/mail", "acme")
    assert await nights.listed() == []


async def test_a_run_that_a_policy_cancelled_keeps_its_input_beyond_the_history(nights):
    await nights.job("a", cron="", start_deadline="1m", overlap="allow")
    await nights.client.pause_queue("default")
    first, *_ = [await nights.client.trigger("pay/a") for _ in range(25)]
    await nights.to("01T00:40")
    await nights.job("a", cron="", overlap="allow")
    await nights.client.resume_queue("default")
    await nights.client.repair_undone("pay/a", run=first.name)
    await nights.to("01T00:50")
    assert nights.done == ["a -"]


@pytest.mark.parametrize("edit", ["schedule", "zone", "calendar", "no schedule"])
async def test_skipped_times_outlast_an_edit_and_the_ledger(nights, edit):
    keys = {"latest_only": False, "start_deadline": "5m", "exclude": ["pay/off"]}
    await nights.client.apply_calendar(Calendar(name="pay/off", crons=["* * 2 * *"]))
    await nights.job("a", **keys)
    await nights.client.pause_queue("default")
    await nights.to("04T12:00")
    await nights.client.resume_queue("default")
    del keys["start_deadline"]
    if edit == "calendar":
        await nights.client.apply_calendar(Calendar(name="pay/off", crons=["* * 3 * *"]))
    elif edit == "zone":
        await nights.job("a", **keys, tz="Asia/Tokyo")
    elif edit == "schedule":
        await nights.job("a", "0 5 * * *", **keys)
    await nights.cluster.advance("33d")
    await nights.job("a", "" if edit == "no schedule" else HOURLY, latest_only=False)
    nights.done.clear()
    await nights.client.repair_undone("pay/a")
    await nights.cluster.advance("1m")
    assert sorted(nights.done) == ["a 01T01", "a 03T01", "a 04T01"]
    assert await nights.listed() == []
