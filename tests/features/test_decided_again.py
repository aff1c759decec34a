"""What a bad definition decided for a run is decided again: defaults, calendars and `after`."""

import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.support.deploys import HOURLY, shop  # noqa: F401
from tests.support.old_schemas import leading_at
from tocsin.calendar import Calendar
from tocsin_node.embedded import cluster as embedded

# ruff: noqa: F811

pytestmark = pytest.mark.slow
RECONCILE = "job reconcile shop/"
OFF = {"exclude": "shop/off"}
EVERY_TIME = {"cron": HOURLY, "overlap": "queue_all"}


def who(default):
    return {"overlap": "allow", "params": {"who": {"default": default}}}


async def exclude_hours(shop, hours):
    await shop.client.apply_calendar(Calendar(name="shop/off", crons=[f"* {hours} * * *"]))


async def fail(shop, job="remind", **options):
    run = await shop.client.trigger(f"shop/{job}", **options)
    await shop.cluster.advance(1)
    assert (await shop.client.get_run(run.name)).state == "FAILED"
    shop.calls.clear()
    return run


# -- defaults


@pytest.mark.parametrize("key", [None, "key"])
async def test_a_timer_takes_the_current_default_and_keeps_a_value_it_was_given(shop, key):
    shop.deploy("bad", remind=who("everyone"))
    timers = [
        await shop.client.trigger("shop/remind", params=params, delay="1h", key=key and f"k{at}")
        for at, params in enumerate([{}, {"who": "everyone"}, {"who": "ann"}])
    ]
    shop.deploy("good", remind=who("nobody"))
    await shop.cluster.advance("1h")
    got = {call.context.idempotency_key: call.who for call in shop.calls}
    assert [got[each.idempotency_key] for each in timers] == ["nobody", "everyone", "ann"]


@pytest.mark.parametrize("command", ["run retry {} --current", "job repair shop/ --no-wait"])
@pytest.mark.parametrize("parts", [{}, {"parts": 1}])
async def test_a_retry_takes_the_current_default(shop, command, parts):
    shop.deploy("bad", remind=who("fails") | parts | {"max_attempts": 1})
    run = await fail(shop)
    shop.deploy("good", remind=who("nobody") | parts)
    shop.tocsin(command.format(run.name))
    await shop.cluster.advance(1)
    assert shop.seen() == [("remind", "good", "nobody")]


async def test_a_default_of_today_keeps_the_day_of_the_run(shop):
    shop.deploy("bad", remind={"params": {"who": {"type": "date", "default": "2020-02-02"}}})
    shop.stop()
    await shop.client.trigger("shop/remind")
    await shop.cluster.advance("3d")
    shop.deploy("good", remind={"params": {"who": {"type": "date", "default": "today"}}})
    shop.tocsin("job reconcile shop/")
    await shop.resume()
    assert [str(call.who) for call in shop.calls] == ["2027-01-01"]


async def test_a_timer_that_only_had_a_default_is_held_if_the_parameter_is_required(shop):
    shop.deploy("bad", remind=who("everyone"))
    timer = await shop.client.trigger("shop/remind", delay="1h")
    output = shop.deploy("good", remind={"params": {"who": {"type": "string"}}})
    assert f"{timer.name}, its input does not fit" in output
    await shop.cluster.advance("2h")
    assert shop.seen() == []


async def test_a_command_is_replaced_and_keeps_the_variables_of_its_trigger(shop):
    job = "job {} shop/remind --command {} --env A={} --env B=same"
    shop.tocsin(job.format("create", "bad", "bad"))
    timer = await shop.client.trigger("shop/remind", env={"B": "same", "C": "own"}, delay="1h")
    shop.tocsin(job.format("update", "good", "good").replace("B=same", "B=other"))
    await shop.cluster.advance(1)
    payload = json.loads((await shop.client.get_run(timer.name)).payload)
    assert (payload["command"], payload["env"]) == ("good", {"A": "good", "B": "same", "C": "own"})


# -- calendars


@pytest.mark.parametrize("edit", ["job", "calendar"])
async def test_a_run_for_an_excluded_time_is_cancelled_and_is_no_undone_work(shop, edit):
    others = {"mail": {"after": "shop/remind:any"}, "sum": EVERY_TIME | {"needs": "shop/remind"}}
    await exclude_hours(shop, 1 if edit == "job" else 9)
    shop.deploy("good", remind=EVERY_TIME | ({} if edit == "job" else OFF), **others)
    shop.stop()
    await shop.cluster.advance("2h")
    await exclude_hours(shop, 1)
    shop.deploy("good", remind=EVERY_TIME | OFF, **others)
    if edit == "calendar":
        output = shop.tocsin(RECONCILE)
        assert "shop/remind/20270101T010000Z: the job's calendars exclude its time" in output
    await shop.resume()
    assert "nothing to repair" in shop.tocsin("job repair shop/ --relist")
    shop.tocsin("job repair shop/remind --from 2027-01-01 --no-wait")
    await shop.cluster.advance(60)
    assert (shop.hours("remind"), shop.hours("sum")) == ([2], [1, 2])
    assert [call.job for call in shop.calls].count("mail") == 1


async def test_no_run_waits_for_the_excluded_times_that_a_cancelled_run_covered(shop):
    hourly, total = {"cron": HOURLY}, EVERY_TIME | {"needs": "shop/remind"}
    await exclude_hours(shop, "1-3")
    shop.deploy("bad", remind=hourly, sum=total)
    shop.stop()
    await shop.cluster.advance("3h")
    shop.deploy("good", remind=hourly | OFF, sum=total)
    await shop.resume()
    shop.tocsin("job repair shop/remind --from 2027-01-01 --no-wait")
    await shop.cluster.advance("1h")
    assert (shop.hours("remind"), shop.hours("sum")) == ([4], [1, 2, 3, 4])


async def test_the_started_parts_of_an_excluded_time_are_cancelled(shop):
    await exclude_hours(shop, 1)
    shop.deploy("bad", remind={"cron": HOURLY, "parts": 3})
    shop.stop()
    await shop.cluster.advance("1h")
    shop.deploy("good", remind={"cron": HOURLY, "parts": 3, **OFF})
    await shop.resume()
    assert shop.seen() == []


async def test_the_parts_of_an_excluded_time_continue_if_one_has_had_an_attempt(shop):
    await exclude_hours(shop, 1)
    parts = {"cron": HOURLY, "parts": 3, "retry_initial": "10m"}
    shop.deploy("bad", remind=parts | {"args": {"version": "bad", "who": "fails"}})
    await shop.cluster.advance("35m")
    shop.deploy("good", remind=parts | OFF)
    await shop.cluster.advance("20m")
    assert [call.version for call in shop.calls] == ["bad"] * 3 + ["good"] * 3


@pytest.mark.parametrize(
    ("good", "hours", "count"), [(OFF, "1", 1), (OFF | {"on_excluded": "next"}, "1-3", 0)]
)
async def test_a_run_stays_if_the_calendars_need_or_delay_one_of_its_times(
    shop, good, hours, count
):
    await exclude_hours(shop, hours)
    shop.deploy("bad", remind={"cron": HOURLY})
    shop.stop()
    await shop.cluster.advance("2h")
    shop.deploy("good", remind={"cron": HOURLY} | good)
    await shop.resume()
    assert shop.seen() == [("remind", "good", "")] * count
    await shop.cluster.advance("90m")
    assert shop.calls[0].context.covers_from.hour == 1


@pytest.mark.parametrize("is_evicted", [False, True])
async def test_neither_a_repair_nor_a_current_retry_runs_an_excluded_time(shop, is_evicted):
    await exclude_hours(shop, 1)
    job = EVERY_TIME | {"keep_runs": 1 if is_evicted else 9, "max_attempts": 1}
    shop.deploy("bad", remind=job | who("fails") | {"overlap": "queue_all"})
    await shop.cluster.advance("2h")
    shop.deploy("good", remind=job | OFF)
    shop.calls.clear()
    if not is_evicted:
        retry = "run retry shop/remind/20270101T010000Z --current"
        assert "calendars exclude its time" in shop.tocsin(retry, code=4)
        shop.tocsin("run retry --job shop/remind --filter state=FAILED --current --yes", code=4)
    assert "calendars exclude its time" in shop.tocsin("job repair shop/ --no-wait", code=10)
    await shop.cluster.advance(60)
    assert shop.hours("remind") == [2]
    (row,) = await shop.client.list_undone("shop/")
    assert row.from_time == datetime(2027, 1, 1, 1, tzinfo=UTC)
    assert not row.fix.startswith("tocsin ")


# -- `after`


async def end_two_runs(shop, after):
    """Leaves runs of `remind` that follow a success and a failure."""
    jobs = {"load": {"max_attempts": 1}, "other": {}}
    shop.deploy("bad", remind={"after": after, "queue": "slow"}, **jobs)
    succeeded = await shop.client.trigger("shop/load")
    await fail(shop, "load", args={"who": "fails"})
    return jobs, succeeded.name


@pytest.mark.parametrize(("good", "count"), [({"after": "shop/load"}, 1), ({}, 0)])
async def test_a_run_that_the_current_after_would_not_start_is_cancelled(shop, good, count):
    jobs, succeeded = await end_two_runs(shop, "shop/load:any")
    shop.stop()
    output = shop.deploy("good", remind=good, **jobs)
    assert "no longer follows" in shop.follow(output, "job reconcile")
    await shop.resume()
    assert [call.context.upstream_run for call in shop.calls] == [succeeded] * count
    # Without `after`, the job would no longer follow a repair of the failed run.
    rows = await shop.client.list_undone("shop/remind")
    assert [row.kind for row in rows] == ([] if good else ["gap"])


async def test_a_run_is_kept_if_another_job_has_replaced_its_upstream(shop):
    jobs, succeeded = await end_two_runs(shop, "shop/load")
    shop.stop()
    shop.deploy("good", remind={"after": "shop/other"}, **jobs)
    shop.tocsin(RECONCILE)
    await shop.resume()
    assert [(call.version, call.context.upstream_run) for call in shop.calls] == [
        ("good", succeeded)
    ]


# -- runs from before the upgrade


@pytest.fixture
def held_schema(monkeypatch):
    config = embedded._config
    monkeypatch.setattr(embedded, "_config", lambda nodes: replace(config(nodes), held_schema=11))
    with leading_at(11):
        yield


async def test_a_value_that_may_be_an_earlier_default_is_kept(held_schema, shop):
    shop.deploy("bad", remind=who("everyone"))
    # Before schema 12, a trigger stored each default as if it had been given.
    await shop.client.trigger("shop/remind", params={"who": "everyone"}, delay="1h")
    await shop.client.trigger("shop/remind", params={"who": "ann"}, delay="1h")
    await shop.client.finalize_upgrade()
    shop.deploy("good", remind=who("nobody"))
    await shop.cluster.advance("1h")
    assert shop.seen() == [("remind", "good", "ann"), ("remind", "good", "everyone")]


async def test_a_run_whose_upstream_end_is_unknown_is_kept(held_schema, shop):
    jobs, _ = await end_two_runs(shop, "shop/load:any")
    await shop.client.finalize_upgrade()
    shop.deploy("good", remind={"after": "shop/load"}, **jobs)
    await shop.cluster.advance(60)
    assert shop.seen() == [("remind", "good", "")] * 2


@pytest.mark.parametrize("keep_runs", [1, 9])
async def test_a_repair_of_a_delayed_time_is_repeated_after_the_delay(shop, keep_runs):
    job = EVERY_TIME | {"keep_runs": keep_runs}
    await exclude_hours(shop, "1-5")
    shop.deploy("bad", remind=job)
    shop.stop()
    await shop.cluster.advance("2h")
    shop.tocsin("run cancel --job shop/remind --filter state=PENDING --yes")
    shop.deploy("good", remind=job | OFF | {"on_excluded": "next"})
    await shop.resume()
    await shop.cluster.advance("2h")
    assert "starting now" not in shop.tocsin("job resume shop/remind")
    refusal = shop.tocsin("job repair shop/ --no-wait", code=10)
    assert refusal.count("until 2027-01-01T06:00:00Z; repeat the repair after that") == 2
    await shop.cluster.advance("1h")
    assert shop.seen() == []
    await shop.cluster.advance("40m")
    shop.tocsin("job repair shop/ --no-wait")
    await shop.cluster.advance(60)
    assert shop.hours("remind") == [1, 2, 3, 4, 5, 6]


async def test_a_resume_does_not_announce_runs_that_the_calendars_delay(shop):
    await exclude_hours(shop, "1-5")
    shop.deploy("good", remind=EVERY_TIME | OFF | {"on_excluded": "next", "misfire": "all"})
    await shop.cluster.advance("2h")
    shop.tocsin("job pause shop/remind --hold")
    await shop.cluster.advance("1h")
    assert "starting now" not in shop.tocsin("job resume shop/remind")
    await shop.cluster.advance("2h")
    assert shop.seen() == []
    await shop.cluster.advance("40m")
    assert shop.hours("remind") == [1, 2, 3, 4, 5, 6]
