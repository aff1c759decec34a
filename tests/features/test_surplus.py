"""`job reconcile` cancels the times that only a bad schedule had, and no others."""

import json

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tocsin import Calendar
from tocsin_node.core.rules.by_request.updating import UNWANTED

# ruff: noqa: F811

pytestmark = pytest.mark.slow
EVERY_TIME = {"latest_only": False}
GOOD, BAD = EVERY_TIME | {"cron": HOURLY}, EVERY_TIME | {"cron": "* * * * *"}


async def repair_and_finish(shop):
    await shop.resume()
    shop.tocsin("job repair shop/ --yes --no-wait")
    await shop.cluster.advance(60)
    assert list(await shop.client.list_undone("shop/")) == []
    return sorted(f"{call.context.nominal_time:%H:%M}" for call in shop.calls)


async def test_waiting_runs_and_a_backlog_keep_only_the_times_of_the_good_schedule(shop):
    shop.deploy("good", report=GOOD)
    shop.deploy("bad", report=BAD)
    shop.stop()
    await shop.cluster.advance("4h")
    output = shop.follow(shop.deploy("good", report=GOOD), "job reconcile")
    assert "cancelled 98 runs; removed times that its schedule lacks from 1 row" in output
    assert await repair_and_finish(shop) == ["01:00", "02:00", "03:00", "04:00"]
    assert {call.version for call in shop.calls} == {"good"}


async def test_a_failed_time_of_the_bad_schedule_leaves_the_list(shop):
    shop.deploy("good", report=GOOD)
    failing = {"args": {"version": "bad", "who": "fails"}, "max_attempts": 1}
    shop.deploy("bad", report=EVERY_TIME | {"cron": "*/20 * * * *"} | failing)
    await shop.cluster.advance("55m")
    shop.stop()
    shop.follow(shop.deploy("good", report=GOOD), "job reconcile")
    assert await repair_and_finish(shop) == ["01:00"]


async def test_the_times_of_a_schedule_that_was_changed_before_the_pause_stay(shop):
    shop.deploy("old", report=GOOD | {"handler": "unserved"})
    await shop.cluster.advance("40m")
    moved = EVERY_TIME | {"cron": "45 * * * *"}
    shop.deploy("new", report=moved | {"handler": "unserved"})
    assert "no unfinished run" in shop.tocsin("job reconcile shop/")
    shop.stop()
    assert "reconcile" not in shop.deploy("new", report=moved)
    assert "no unfinished run" in shop.tocsin("job reconcile shop/")
    assert await repair_and_finish(shop) == ["01:00"]


async def test_the_only_run_of_a_day_stays_although_its_hour_was_wrong(shop):
    dated = {"params": {"who": {"default": "today"}}}
    shop.deploy("good", report=dated | {"cron": "0 2 * * *"})
    shop.deploy("bad", report=dated | {"cron": "0 3 * * *"})
    shop.stop()
    await shop.cluster.advance("3h")
    shop.deploy("good", report=dated | {"cron": "0 2 * * *"})
    shop.tocsin("job reconcile shop/")
    await shop.resume()
    assert [(call.version, str(call.who)) for call in shop.calls] == [("good", "2027-01-01")]


async def test_the_runs_beyond_the_good_limit_are_cancelled(shop):
    shop.deploy("good", report=GOOD | {"max_runs": 2})
    shop.deploy("bad", report=GOOD)
    shop.stop()
    await shop.cluster.advance("4h")
    shop.follow(shop.deploy("good", report=GOOD | {"max_runs": 2}), "job reconcile")
    assert await repair_and_finish(shop) == ["01:00", "02:00"]


@pytest.mark.parametrize(
    ("bad_hour", "pause", "expected"),
    [
        (3, "3h", ["1 03", "2 02"]),
        (3, "27h", ["1 03", "2 03", "3 02"]),
        (1, "2h", ["1 01", "2 02"]),
        (1, "1h", ["1 02", "2 02"]),  # The good time is still to come, so the bad one goes.
        (1, "25h", ["1 01", "2 02", "3 02"]),
    ],
)
async def test_each_night_runs_once_although_the_job_has_no_date(shop, bad_hour, pause, expected):
    nightly = {"overlap": "queue_all", "cron": "0 2 * * *"}
    shop.deploy("good", bill=nightly)
    await shop.cluster.advance(1)
    shop.deploy("bad", bill=nightly | {"cron": f"0 {bad_hour} * * *"})
    shop.stop()
    await shop.cluster.advance(pause)
    assert "lacked times" not in shop.deploy("good", bill=nightly)
    shop.tocsin("job reconcile shop/")
    await repair_and_finish(shop)
    await shop.cluster.advance("25h")
    assert [f"{call.context.nominal_time:%-d %H}" for call in shop.calls] == expected


@pytest.mark.parametrize(
    "bad",
    ["45 * * * *", "0 2 * * *", "0,45 2 * * *", "1-59 * * * *", "15 1 * * *"],
    ids=["shifted", "shared", "mixed", "backlog", "daily"],
)
async def test_a_repair_runs_the_times_that_the_bad_schedule_lacked(shop, bad):
    shop.deploy("good", report=GOOD)
    await shop.cluster.advance(1)
    shop.deploy("bad", report=EVERY_TIME | {"cron": bad})
    shop.stop()
    await shop.cluster.advance("4h")
    assert "listed" in shop.follow(shop.deploy("good", report=GOOD), "job reconcile")
    assert "listed" not in shop.tocsin("job reconcile shop/")
    assert await repair_and_finish(shop) == ["01:00", "02:00", "03:00", "04:00"]


async def test_a_time_that_ran_under_both_schedules_is_not_repeated(shop):
    good = EVERY_TIME | {"every": "10m"}
    shop.deploy("good", report=good, mail={"after": "shop/report"})
    await shop.cluster.advance(1)
    shop.deploy("bad", report=good | {"every": "3m"}, mail={"after": "shop/report"})
    await shop.cluster.advance("41m")
    assert sum(f"{call.context.nominal_time:%H:%M}" == "01:00" for call in shop.calls) == 2
    shop.stop()
    shop.follow(shop.deploy("good", report=good, mail={"after": "shop/report"}), "job reconcile")
    await repair_and_finish(shop)
    reports = (call.context.nominal_time for call in shop.calls if call.job == "report")
    assert sorted(f"{each:%H:%M}" for each in reports) == ["00:40", "00:50", "01:10"]
    assert any(call.job == "mail" for call in shop.calls)


async def test_a_time_that_passes_during_the_rollback_is_listed(shop):
    shop.deploy("good", report=GOOD)
    await shop.cluster.advance(1)
    shop.deploy("bad", report=EVERY_TIME | {"cron": "15 * * * *"})
    shop.stop()
    await shop.cluster.advance(30 * 60 - 2)
    good = json.dumps({"job": "shop/report", "handler": "work", **GOOD})
    review = shop.tocsin("job apply -f - --dry-run", good)
    await shop.cluster.advance(1.5)
    shop.deploy("good", report=GOOD)
    shop.follow(review, "job reconcile")
    assert await repair_and_finish(shop) == ["01:00"]


async def test_a_new_schedule_owes_no_time_from_before_the_pause(shop):
    shop.deploy("old", report=EVERY_TIME | {"cron": "45 * * * *"})
    await shop.cluster.advance("3h")
    shop.stop()
    await shop.cluster.advance("1h")
    shop.follow(shop.deploy("new", report=GOOD), "job reconcile")
    assert await repair_and_finish(shop) == ["04:00"]


@pytest.mark.parametrize("dated", [{"params": {"who": {"default": "today"}}}, EVERY_TIME])
@pytest.mark.parametrize("bad", ["0 3 * * *", "0 3,15 * * *"])
async def test_a_night_that_ran_at_the_wrong_hour_is_not_listed(shop, dated, bad):
    shop.deploy("good", report=dated | {"cron": "0 2 * * *"})
    await shop.cluster.advance(1)
    shop.deploy("bad", report=dated | {"cron": bad})
    await shop.cluster.advance("3h")
    shop.stop()
    shop.deploy("good", report=dated | {"cron": "0 2 * * *"})
    shop.tocsin("job reconcile shop/")
    assert await repair_and_finish(shop) == []


@pytest.mark.parametrize("is_running", [False, True])
async def test_the_deliveries_that_only_the_bad_deploy_subscribed_to_are_cancelled(
    shop, is_running
):
    jobs = {
        "report": {"cron": HOURLY},
        "bill": {"cron": HOURLY, "args": {"version": "bad", "who": "fails"}, "max_attempts": 1},
    }
    good = {"notify_on": ["dead_letter"], "overlap": "allow"}
    bad = good | {"notify_on": ["dead_letter", "succeeded"]}
    bad |= {"args": {"version": "bad", "who": "lingers"}} if is_running else {"handler": "unserved"}
    shop.deploy("bad", ops=bad, **jobs)
    await shop.cluster.advance("30m5s")
    shop.stop()
    output = shop.deploy("good", ops=good, **jobs)
    await shop.cluster.advance(60)
    shop.follow(output, "job reconcile")
    await shop.resume()
    await shop.cluster.advance("10m")
    assert [(call.version, call.context.event.kind) for call in shop.calls] == [
        ("good", "DEAD_LETTER")
    ]


async def test_a_rollback_names_the_started_runs_that_cancelling_a_backfill_leaves(shop):
    parts = {"parts": ["acme", "globex"]}
    shop.deploy("good", report=GOOD | parts)
    shop.deploy("bad", report=GOOD | parts | {"cron": "15 * * * *", "handler": "unserved"})
    period = "--from 2026-12-31T22:00Z --to 2026-12-31T23:59Z"
    shop.tocsin(f"job backfill shop/report {period} --again --yes")
    await shop.cluster.advance(5)
    shop.stop()
    shop.follow(shop.deploy("good", report=GOOD | parts))
    shop.tocsin(f"job dismiss shop/report {period}")
    assert await repair_and_finish(shop) == []


async def test_a_started_run_of_a_fixed_delay_that_only_the_bad_deploy_had_is_held(shop):
    shop.deploy("good", report={})
    shop.deploy("bad", report={"fixed_delay": "20m", "args": {"version": "bad", "who": "snoozes"}})
    await shop.cluster.advance(5)
    assert len(shop.calls) == 1
    shop.stop()
    output = shop.deploy("good", report={})
    await shop.cluster.advance("1h")
    assert "tocsin job reconcile shop/" in output
    held = shop.tocsin("job reconcile shop/", code=1)
    assert "it has begun, but the job no longer has a fixed delay" in held
    shop.follow(held, "job ")
    assert await repair_and_finish(shop) == []


async def test_a_new_calendar_does_not_cancel_a_run_that_has_begun(shop):
    await shop.client.apply_calendar(Calendar(name="shop/off", crons=["* 1 * * *"]))
    failing = GOOD | {"retry_initial": "10m", "args": {"version": "bad", "who": "fails"}}
    shop.deploy("bad", report=failing)
    await shop.cluster.advance("35m")
    shop.deploy("good", report=GOOD | {"exclude": "shop/off"})
    await shop.cluster.advance("20m")
    seen = [(f"{call.context.nominal_time:%H:%M}", call.version) for call in shop.calls]
    assert seen == [("01:00", "bad"), ("01:00", "good")]


@pytest.mark.parametrize("way", ["job", "calendar", "waiting run"])
async def test_a_repair_runs_the_times_that_a_bad_calendar_excluded(shop, way):
    async def exclude(hours):
        await shop.client.apply_calendar(Calendar(name="shop/off", crons=[f"* {hours} * * *"]))
        await shop.cluster.advance(1)

    closed = GOOD | {"exclude": "shop/off"}
    good = closed if way == "calendar" else GOOD
    await exclude("23" if way == "calendar" else "1,3")
    shop.deploy("good", report=good)
    if way == "waiting run":
        shop.stop()
    await shop.cluster.advance("40m" if way == "waiting run" else 1)
    if way == "calendar":
        await exclude("1,3")
    shop.deploy("good", report=closed)
    shop.stop()
    await shop.cluster.advance("3h" if way == "waiting run" else "4h")
    await exclude("23")
    shop.follow(shop.deploy("good", report=good), "job reconcile")
    assert "listed" not in shop.tocsin("job reconcile shop/")
    assert await repair_and_finish(shop) == ["01:00", "02:00", "03:00", "04:00"]


async def close_at(shop, hours):
    await shop.client.apply_calendar(Calendar(name="shop/off", crons=[f"* {hours} * * *"]))
    await shop.cluster.advance(1)


CLOSED = GOOD | {"exclude": "shop/off"}
BACKFILL = "job backfill shop/report --from 2026-12-31T20:00Z --to 2026-12-31T23:00Z --again --yes"


@pytest.mark.parametrize("way", ["job", "calendar", "earlier backfill"])
async def test_a_repair_runs_what_a_bad_calendar_kept_out_of_a_backfill(shop, way):
    good = CLOSED if way == "calendar" else GOOD
    await close_at(shop, "12" if way == "calendar" else "21,23")
    shop.deploy("good", report=good)
    await shop.cluster.advance(5)
    shop.stop()
    if way == "earlier backfill":
        shop.tocsin(BACKFILL)
    await close_at(shop, "21,23")
    shop.deploy("good", report=CLOSED)
    if way != "earlier backfill":
        shop.tocsin(BACKFILL)
    await shop.resume()
    assert shop.hours("report") == [20, 22]
    shop.stop()
    await close_at(shop, "12")
    shop.follow(shop.deploy("good", report=good), "job reconcile")
    assert await repair_and_finish(shop) == ["21:00", "23:00"]
    shop.stop()
    assert "listed" not in shop.tocsin("job reconcile shop/")


async def test_a_backfill_that_outlasts_a_bad_calendar_runs_each_time_once(shop):
    await close_at(shop, "20,23")
    shop.deploy("good", report=GOOD)
    await shop.cluster.advance(5)
    shop.deploy("good", report=CLOSED)
    shop.stop()
    shop.tocsin(BACKFILL)
    await shop.cluster.advance(5)
    shop.follow(shop.deploy("good", report=GOOD), "job reconcile")
    assert await repair_and_finish(shop) == ["20:00", "21:00", "22:00", "23:00"]


@pytest.mark.parametrize("cause", ["schedule", "backfill"])
@pytest.mark.parametrize("bad", [GOOD, CLOSED | {"on_excluded": "next"}], ids=["none", "next"])
async def test_a_begun_run_that_only_a_bad_calendar_allowed_is_held(shop, bad, cause):
    await shop.client.apply_calendar(Calendar(name="shop/off", crons=["0 1,23 * * *"]))
    shop.deploy("good", report=CLOSED)
    await shop.cluster.advance(5)
    failing = {"retry_initial": "10m", "args": {"version": "bad", "who": "fails"}}
    shop.deploy("bad", report=bad | failing)
    if cause == "backfill":
        shop.tocsin(BACKFILL.replace("T20:00Z", "T22:30Z"))
    await shop.cluster.advance("2m" if cause == "backfill" else "33m")
    assert len(shop.calls) == 1
    shop.stop()
    assert "tocsin job reconcile shop/" in shop.deploy("good", report=CLOSED)
    await shop.cluster.advance("15m")
    held = shop.tocsin("job reconcile shop/", code=1)
    assert "it has begun, but the job's calendars exclude its time" in held
    shop.follow(held)
    assert await repair_and_finish(shop) == []


@pytest.mark.parametrize("text", ["not needed", UNWANTED])
async def test_a_run_that_a_person_cancelled_is_not_left_out_whatever_the_text(shop, text):
    failing = GOOD | {"retry_initial": "10m", "args": {"version": "bad", "who": "fails"}}
    await close_at(shop, "23")
    shop.deploy("good", report=failing)
    shop.tocsin(BACKFILL.replace("T20:00Z", "T22:30Z"))
    await shop.cluster.advance(60)
    shop.deploy("good", report=failing | CLOSED)
    (begun,) = shop.calls
    await shop.client.cancel_runs([begun.context.run], text)
    shop.stop()
    assert "of a backfill" not in shop.deploy("good", report=failing)


@pytest.mark.parametrize("why", ["succeeded before", "latest only"])
async def test_a_rollback_names_the_left_out_times_that_no_repair_would_run(shop, why):
    own = {"latest_only": why == "latest only"}
    await close_at(shop, "21,23")
    shop.deploy("good", report=GOOD | own)
    if why == "succeeded before":
        shop.tocsin(BACKFILL)
    await shop.cluster.advance(60)
    shop.deploy("good", report=CLOSED | own)
    shop.tocsin(BACKFILL)
    await shop.cluster.advance(60)
    shop.stop()
    output = shop.deploy("good", report=GOOD | own)
    assert "2 times of a backfill, from 2026-12-31T21:00:00Z to 2026-12-31T23:00:00Z" in output


@pytest.mark.parametrize(
    ("bad", "expected"),
    [
        ({}, "02:00"),
        ({"at": "2027-02-01T02:00:00Z"}, "02:00"),
        ({"at": "2027-01-01T03:00:00Z"}, "03:00"),
    ],
    ids=["dropped", "postponed", "moved"],
)
async def test_a_one_off_time_that_a_rollback_restores_runs_once(shop, bad, expected):
    good = {"at": "2027-01-01T02:00:00Z"}
    shop.deploy("good", bonus=good)
    await shop.cluster.advance(1)
    shop.deploy("bad", bonus=bad)
    shop.stop()
    await shop.cluster.advance("4h")
    output = shop.deploy("good", bonus=good)
    assert "backfill" not in output
    if expected == "02:00":
        shop.follow(output, "job reconcile")
    shop.tocsin("job reconcile shop/")
    assert await repair_and_finish(shop) == [expected]


@pytest.mark.parametrize("bad", [{}, {"after": "shop/idle"}, {"after": "shop/bill:failure"}])
async def test_a_repair_runs_the_followers_that_a_bad_after_did_not_start(shop, bad):
    others, good = {"bill": GOOD, "idle": {}}, {"after": "shop/bill"}
    shop.deploy("good", mail=good, **others)
    await shop.cluster.advance("1h")
    shop.deploy("good", mail=bad, **others)
    await shop.client.trigger("shop/bill", request_id="extra")
    await shop.cluster.advance("2h")
    shop.stop()
    output = shop.deploy("good", mail=good, **others)
    assert "from following 3 runs" in output
    assert "listed" not in shop.tocsin("job reconcile shop/")
    await shop.resume()
    shop.follow(output, "job repair")
    await shop.cluster.advance(60)
    followed = sorted(call.context.upstream_run.rpartition("/")[2] for call in shop.calls)
    assert followed == ["20270101T020000Z", "20270101T030000Z", "manual-extra"]
    assert list(await shop.client.list_undone("shop/")) == []


@pytest.mark.parametrize("is_removed", [False, True], ids=["bad-after", "removed"])
async def test_missed_followers_count_as_unknown_when_every_success_was_evicted(shop, is_removed):
    others, good = {"bill": {"keep_runs": 1}, "idle": {}}, {"after": "shop/bill"}
    shop.deploy("good", mail=good, **others)
    await shop.cluster.advance(60)
    shop.deploy("good", **others, **({} if is_removed else {"mail": {"after": "shop/idle"}}))
    await shop.client.trigger("shop/bill", request_id="missed")
    await shop.cluster.advance(60)
    later = await shop.client.trigger("shop/bill", delay="1h")
    shop.tocsin(f"run cancel {later.name}")
    await shop.cluster.advance(60)
    assert [run.name async for run in shop.client.list_runs("shop/bill")] == [later.name]
    shop.stop()
    shop.deploy("good", mail=good, **others)
    for _ in range(2):
        shop.tocsin("job reconcile shop/")
    rows = await shop.client.list_undone("shop/mail")
    assert [(row.kind, row.count) for row in rows] == [("older", 1)]
