"""A period is an option of the one repair, which also takes its times that are not listed."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.features.test_held_keys import set_limits
from tests.features.test_repair import DAILY, counts, p, repaired  # noqa: F401
from tests.support.billing import BILL, Billing, billing  # noqa: F401
from tests.support.pipeline import day
from tocsin import Job, Param, Permanent
from tocsin.testing import Cluster
from tocsin_node.core.rules.pauses import holds
from tocsin_node.planning import undone_times
from tocsin_node.service.jobs import _repair_undone

# ruff: noqa: F811

HOURLY = "0 * * * *"
IN_ORDER = {
    "overlap_policy": "IN_ORDER",
    "concurrency_key": "line-{{param.line}}",
    "params": [Param("line", default="a")],
}


def hours(p, job="a"):
    return [int(time[3:5]) for time in p.of(job)]


async def skip_until(p, time, **how):
    await p.client.pause_job("a", hold=False)
    await p.to(time)
    await p.client.resume_job("a", **{"skip": True} | how)
    await p.cluster.advance(5)


@pytest.mark.parametrize("parts", ["listed", "fixed"])
async def test_a_failure_that_a_success_has_made_up_for_runs_only_its_failed_part(billing, parts):
    billing.failing.add((1, "globex"))
    await billing.start(parts=parts, latest_only=True)
    await billing.until(2)
    billing.heal()
    assert await billing.listed() == []
    await billing.repair(f"{BILL} --from 2027-01-01")
    billing.assert_charged_once([1, 2])
    assert "nothing to repair" in await billing.repair(f"{BILL} --from 2027-01-01")


async def test_an_unlisted_time_whose_run_was_evicted_is_refused(billing):
    billing.failing.add((1, "globex"))
    await billing.start(parts="fixed", latest_only=True, keep_runs=1)
    await billing.until(2)
    billing.failing.add((3, "acme"))
    await billing.until(3)
    billing.heal()
    assert not await billing.is_kept(1)
    output = billing.tocsin(f"job repair {BILL} --from 2027-01-01 --no-wait", code=10)
    assert "no longer kept" in output
    assert "job backfill --again" in output
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1, 2, 3], but=[(1, "globex")])


async def test_the_plan_names_each_time_of_a_followers_evicted_run(p, monkeypatch):
    monkeypatch.setattr(holds, "HELD_MAX", 1)
    await p.job("a", DAILY)
    await p.client.apply_job(Job(name="b", handler="step", after=["a"], keep_runs=1))
    await p.client.pause_job("b")
    await p.to("04 12:00")
    await p.client.resume_job("b", skip=True)
    await p.to("08 12:00")
    plan = await p.client.repair_undone("b", from_time=day(3), validate_only=True)
    (step,) = plan.steps
    assert (step.from_time, step.to_time, step.time_count) == (day(1, 1), day(4, 1), 4)


async def test_the_runs_of_a_repair_do_not_evict_one_that_it_has_yet_to_retry(p):
    await p.job("a", HOURLY, keep_runs=3)
    await skip_until(p, "01 15:30")
    p.broken.add("a 01 16:00")
    await p.to("01 17:30")
    p.broken.clear()
    _, after = await repaired(p, "a", day(1))
    assert (sorted(hours(p)), after.complete) == (list(range(1, 17)), True)
    assert not [run.name for run in await p.cluster.runs("a") if "~" in run.name]


async def test_a_period_takes_only_its_part_of_a_row(p):
    await p.job("a", HOURLY, misfire_policy="SKIP", latest_only=False)
    await skip_until(p, "01 09:30", skip=False)
    plan, after = await repaired(p, "a", day(1, 3), day(1, 5))
    assert (hours(p), after.steps) == ([3, 4, 5], ())
    assert [(step.from_time, step.to_time) for step in plan.steps] == [(day(1, 3), day(1, 5))]
    await repaired(p, "a", None)
    assert hours(p) == [1, 2, 6, 7, 8, 9]
    assert await p.client.list_undone("a") == []


async def test_a_period_beyond_what_is_read_of_a_row_is_refused(p, monkeypatch):
    await p.job("a", HOURLY, misfire_policy="SKIP", latest_only=False)
    await skip_until(p, "01 09:30", skip=False)
    monkeypatch.setattr(undone_times, "RUNS_MAX", 2)
    plan, _ = await repaired(p, "a", day(1, 6))
    assert (p.ran, counts(plan)["a"].keys(), plan.complete) == ([], {"refuse"}, False)


async def test_a_period_with_too_many_times_takes_several_repairs(p, monkeypatch):
    monkeypatch.setattr(_repair_undone, "RUNS_MAX", 3)
    await p.job("a", HOURLY)
    await skip_until(p, "01 05:30")
    _, after = await repaired(p, "a", day(1))
    assert (hours(p), after.complete) == ([1, 2, 3], False)
    _, after = await repaired(p, "a", day(1))
    assert (hours(p), after.complete) == ([4, 5], True)


async def test_the_times_of_an_ordered_job_run_in_order_whether_listed_or_not(p):
    await p.job("a", HOURLY, **IN_ORDER)
    p.broken = {"a 01 01:00", "a 01 14:00"}
    await p.to("01 01:30")
    await skip_until(p, "01 13:30")
    await p.to("01 14:30")
    await skip_until(p, "01 15:30")
    p.broken.clear()
    await repaired(p, "a", day(1))
    assert hours(p) == list(range(1, 16))


async def test_an_unlisted_run_of_an_ordered_job_does_not_pass_earlier_times(p):
    await p.job("a", HOURLY)
    p.broken = {"a 01 01:00", "a 01 04:00"}
    await p.to("01 01:30")
    await skip_until(p, "01 03:30")
    await p.to("01 05:30")
    p.broken.clear()
    await p.job("a", HOURLY, **IN_ORDER)
    await repaired(p, "a", day(1))
    assert hours(p) == [1, 2, 3]
    _, after = await repaired(p, "a", day(1))
    assert (hours(p), after.complete) == ([4], True)


@pytest.mark.parametrize("parent", ["a", "default/"])
async def test_a_run_after_the_period_that_gave_up_waiting_for_it_is_retried(p, parent):
    await p.job("a", "0 23 * * *")
    await p.job("b", DAILY, "a", needs_timeout=timedelta(hours=1))
    p.broken = {"a 01 23:00", "a 02 23:00"}
    await p.to("03 12:00")
    p.broken.clear()
    await repaired(p, parent, day(1, 22), day(1, 23))
    assert p.ran == ["a 01 23:00", "b 02 01:00"]


async def test_a_period_limits_the_gap_that_runs(p):
    await p.job("a", HOURLY, latest_only=False)
    await p.client.delete_job("a")
    await p.to("01 05:30")
    await p.job("a", HOURLY, latest_only=False)
    plan, _ = await repaired(p, "a", day(1, 2), day(1, 3))
    assert (p.ran, counts(plan)) == ([], {"a": {"refuse": 2}})
    await repaired(p, "a", day(1, 2), day(1, 3), gap=True)
    assert hours(p) == [2, 3]


async def test_a_period_limits_the_runs_that_list_again(billing):
    billing.failing |= {(1, "globex"), (2, "globex")}
    await billing.start()
    await billing.until(2)
    billing.heal()
    output = await billing.repair(f"{BILL} --relist --from 2027-01-01T02:00Z")
    assert output.count("plan: relist") == 1
    billing.assert_charged_once([1, 2], but=[(1, "globex")])


async def test_a_repeated_request_does_not_retry_an_unlisted_run_again(p):
    await p.job("a", HOURLY)
    p.broken.add("a 01 01:00")
    await p.to("01 02:30")
    await repaired(p, "a", day(1), request_id="x")
    p.broken.clear()
    plan, _ = await repaired(p, "a", day(1), request_id="x")
    assert (plan.repeated, p.ran) == (True, [])


@pytest.mark.parametrize("has_later_run", [True, False])
async def test_the_plan_warns_if_skipped_times_of_an_ordered_job_run_late(p, has_later_run):
    await p.job("a", HOURLY, **IN_ORDER)
    await p.to("01 01:30")
    await skip_until(p, "01 03:30")
    if has_later_run:
        await p.to("01 04:30")
    plan, _ = await repaired(p, "a", day(1))
    assert hours(p) == [2, 3]
    warnings = [note for note in plan.notes if "such as default/a/20270301T040000Z" in note]
    assert len(plan.notes) == len(warnings) == has_later_run


@pytest.mark.parametrize("first", [day(1).date(), "2027-03-01"])
async def test_a_period_needs_datetimes(p, first):
    with pytest.raises(TypeError, match="use an aware datetime"):
        await p.client.repair_undone("a", from_time=first)


async def test_a_failure_that_leaves_the_list_after_the_plan_still_runs(billing, monkeypatch):
    billing.failing.add((1, "globex"))
    await billing.start(parts="fixed", latest_only=True)
    await billing.cluster.advance("2027-01-01T01:59:58Z")
    billing.heal()
    propose = _repair_undone.UndoneRepairs._propose

    async def after_a_later_success(*arguments):
        monkeypatch.undo()
        await billing.cluster.advance(4)
        await propose(*arguments)

    monkeypatch.setattr(_repair_undone.UndoneRepairs, "_propose", after_a_later_success)
    await billing.client.repair_undone(BILL, from_time=datetime(2027, 1, 1, tzinfo=UTC))
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1, 2])


async def test_a_listed_failure_that_is_evicted_after_the_plan_still_runs(monkeypatch):
    set_limits(monkeypatch, finished_runs=10)
    propose = _repair_undone.UndoneRepairs._propose

    async def after_an_eviction(*arguments):
        monkeypatch.setattr(_repair_undone.UndoneRepairs, "_propose", propose)
        await billing.client.apply_job("pay/other", handler="other", every="1s")
        await cluster.advance(15)
        await billing.client.pause_job("pay/other")
        assert not await billing.is_kept(1)
        await propose(*arguments)

    async def other(ctx):
        raise Permanent("closed")

    async with Cluster.embedded(now="2027-01-01T00:59:00Z") as cluster:
        billing = Billing(cluster)
        billing.failing.add((1, "globex"))
        billing.worker.add_handler("other", other)
        await billing.start(parts="fixed", latest_only=True)
        await billing.until(1)
        billing.heal()
        monkeypatch.setattr(_repair_undone.UndoneRepairs, "_propose", after_an_eviction)
        await billing.client.repair_undone(BILL, from_time=datetime(2027, 1, 1, tzinfo=UTC))
        await cluster.advance("1m")
        billing.assert_charged_once([1])
