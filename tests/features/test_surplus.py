"""`job reconcile` cancels the times that only a bad schedule had, and no others."""

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401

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
    shop.deploy("bad", bill=nightly | {"cron": f"0 {bad_hour} * * *"})
    shop.stop()
    await shop.cluster.advance(pause)
    assert "never ran" not in shop.deploy("good", bill=nightly)
    shop.tocsin("job reconcile shop/")
    await shop.resume()
    await shop.cluster.advance("25h")
    assert [f"{call.context.nominal_time:%-d %H}" for call in shop.calls] == expected


async def test_a_rollback_names_the_times_that_the_bad_schedule_lacked(shop):
    shop.deploy("good", report=GOOD)
    shop.deploy("bad", report=EVERY_TIME | {"cron": "45 * * * *"})
    shop.stop()
    await shop.cluster.advance("2h")
    output = shop.deploy("good", report=GOOD)
    first, last = "2027-01-01T01:00:00Z", "2027-01-01T02:00:00Z"
    assert f"2 times of this schedule from {first} to {last} never ran" in output
    shop.follow(output, "job reconcile")
    shop.tocsin(f"job backfill shop/report --from {first} --to {last} --again --yes")
    assert await repair_and_finish(shop) == ["01:00", "02:00"]
