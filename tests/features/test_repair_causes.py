"""A repair takes the work that waited for it, and names what else keeps its work waiting."""

import re
from datetime import datetime, timedelta

import pytest

from tests.features.test_repair import DAILY, counts, p, repaired  # noqa: F401
from tests.features.test_repair_periods import HOURLY, IN_ORDER, hours, skip_until
from tests.support.billing import BILL, billing  # noqa: F401
from tests.support.pipeline import ONCE, day
from tocsin import After, AfterCondition, Job
from tocsin.errors import NotFound
from tocsin_node.core.rules.undone_work import folding, undone

# ruff: noqa: F811

IMPATIENT = {"needs_timeout": timedelta(hours=1), "latest_only": False}


async def follower(p, name, upstream, condition=AfterCondition.SUCCESS, **options):
    after = [After(upstream, condition)]
    job = Job(name=name, handler="step", after=after, retry_policy=ONCE, **options)
    await p.client.apply_job(job)


async def follow_advice(p, step):
    """Runs the repair that ends the reason of a step."""
    name, *words = re.search(r"tocsin job repair (.*)$", step.reason)[1].split()
    values = dict(zip(words[::2], words[1::2], strict=False))
    first, last = (
        datetime.fromisoformat(values[end]) if end in values else None for end in ("--from", "--to")
    )
    await repaired(p, name, first, last, run=values.get("--run", ""), gap="--gap" in words)


@pytest.mark.parametrize("cause", ["failed", "skipped"])
@pytest.mark.parametrize("keep_runs", [1, 100])
@pytest.mark.parametrize("first", [None, day(1)])
async def test_every_run_that_gave_up_waiting_is_retried(p, cause, keep_runs, first):
    await p.job("a", DAILY, latest_only=False, misfire_policy="SKIP")
    await p.job("b", "0 3 * * *", "a", keep_runs=keep_runs, **IMPATIENT)
    await p.job("c", "0 5 * * *", "b", keep_runs=keep_runs, **IMPATIENT)
    if cause == "failed":
        p.broken = {"a 01 01:00", "a 02 01:00"}
    else:
        await skip_until(p, "02 02:00", skip=False)
    await p.to("04 12:00")
    p.broken.clear()
    await repaired(p, "a", first)
    times = ("a", "01:00"), ("b", "03:00"), ("c", "05:00")
    assert sorted(p.ran) == [f"{job} 0{number} {at}" for job, at in times for number in (1, 2)]


@pytest.mark.parametrize("parent", ["a", "default/"])
@pytest.mark.parametrize("first", [None, day(1)])
async def test_a_run_that_gave_up_is_retried_although_the_list_only_counts_it(
    p, monkeypatch, parent, first
):
    monkeypatch.setattr(undone, "ENTRIES_MAX", 2)
    monkeypatch.setattr(folding, "REPEATS_MAX", 0)
    await p.job("a", DAILY, latest_only=False)
    await p.job("b", "0 3,9,15 * * *", "a", **IMPATIENT)
    p.broken = {"a 01 01:00"}
    await p.to("01 20:00")
    assert "older" in [row.kind for row in await p.client.list_undone("default/b")]
    p.broken.clear()
    await repaired(p, parent, first)
    assert p.ran == ["a 01 01:00", "b 01 03:00", "b 01 09:00", "b 01 15:00"]


async def test_the_repair_of_one_evicted_run_takes_only_what_gave_up_waiting_for_it(p):
    await p.job("a", DAILY, latest_only=False, keep_runs=1)
    await p.job("b", "0 3 * * *", "a", keep_runs=1, **IMPATIENT)
    p.broken = {f"a 0{number} 01:00" for number in (1, 2, 3)}
    await p.to("04 12:00")
    p.broken.clear()
    await repaired(p, "a", None, run="default/a/20270301T010000Z")
    assert p.ran == ["a 01 01:00", "b 01 03:00"]


async def test_the_advice_for_a_gap_keeps_to_the_period(p):
    await p.job("a", HOURLY, latest_only=False)
    p.broken.add("a 01 01:00")
    await p.to("01 01:30")
    await p.client.delete_job("a")
    await p.to("01 06:30")
    await p.job("a", HOURLY, latest_only=False)
    p.broken.clear()
    plan, _ = await repaired(p, "a", day(1, 3), day(1, 4))
    await follow_advice(p, plan.steps[0])
    assert hours(p) == [3, 4]


@pytest.mark.parametrize("cause", ["failed", "skipped"])
async def test_the_advice_for_a_needed_job_keeps_to_the_times_that_the_period_needs(p, cause):
    await p.job("a", HOURLY, latest_only=False, misfire_policy="SKIP")
    await p.job("b", "0 */2 * * *", "a", overlap_policy="ALLOW", latest_only=False)
    if cause == "failed":
        p.broken = {f"a 01 0{hour}:00" for hour in range(1, 7)}
        await p.to("01 06:30")
    else:
        await skip_until(p, "01 06:30", skip=False)
    p.broken.clear()
    plan, _ = await repaired(p, "b", day(1, 4), day(1, 4))
    await follow_advice(p, plan.steps[0])
    assert sorted(p.ran) == ["a 01 03:00", "a 01 04:00", "b 01 04:00"]


@pytest.mark.parametrize("own", ["kept", "evicted", "skipped"])
async def test_a_plan_names_the_needed_work_that_it_does_not_take(p, own):
    await p.job("a", DAILY, latest_only=False)
    await p.job("b", "0 3 * * *", "a", keep_runs=1 if own == "evicted" else 100, **IMPATIENT)
    p.broken = {"a 01 01:00", "a 02 01:00"}
    if own == "skipped":
        await p.client.pause_job("b", hold=False)
        await p.to("01 12:00")
        await p.client.resume_job("b", skip=True)
    await p.to("03 12:00")
    p.broken.clear()
    whole = await p.client.repair_undone("default/", from_time=day(1), validate_only=True)
    assert not [step for step in whole.steps if "tocsin job repair" in step.reason]
    plan, _ = await repaired(p, "b", day(1), day(2))
    assert p.ran == []
    assert "default/a at 2027-03-01T01:00:00Z failed" in plan.steps[0].reason
    await follow_advice(p, plan.steps[0])
    assert p.ran == ["a 01 01:00", "b 01 03:00"]


async def test_a_plan_says_that_needed_work_was_dismissed(p):
    await p.job("a", DAILY, latest_only=False)
    await p.job("b", "0 3 * * *", "a", **IMPATIENT)
    p.broken.add("a 01 01:00")
    await p.to("01 12:00")
    await p.client.dismiss("a")
    plan, _ = await repaired(p, "default/", None)
    assert p.ran == []
    assert "that work of default/a was dismissed" in plan.steps[0].reason


async def test_a_dry_run_says_that_the_job_is_held(billing):
    billing.failing.add((1, "globex"))
    await billing.start()
    await billing.until(1)
    billing.heal()
    billing.tocsin(f"job pause {BILL}")
    assert f"tocsin job resume {BILL}" in billing.tocsin(f"job repair {BILL} --dry-run")
    billing.tocsin(f"job repair {BILL} --no-wait", code=10)
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1], but=[(1, "globex")])
    billing.tocsin(f"job resume {BILL}")
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1])


async def test_a_period_names_the_earlier_failure_that_holds_its_key(p):
    await p.job("a", HOURLY, **IN_ORDER)
    p.broken.add("a 01 01:00")
    await p.to("01 03:30")
    p.broken.clear()
    whole = await p.client.repair_undone("a", from_time=day(1), validate_only=True)
    assert counts(whole) == {"a": {"retry": 1}}
    plan, _ = await repaired(p, "a", day(1, 2))
    assert (p.ran, plan.complete, plan.in_progress) == ([], False, False)
    assert counts(plan) == {"a": {"wait": 2}}
    await follow_advice(p, plan.steps[0])
    assert hours(p) == [1, 2, 3]


@pytest.mark.parametrize("cause", ["failed", "skipped"])
@pytest.mark.parametrize("name", ["b", "c"])
async def test_a_period_names_the_upstream_times_that_started_no_follower(p, cause, name):
    await p.job("a", HOURLY)
    await follower(p, "b", "a")
    await follower(p, "c", "b")
    if cause == "failed":
        p.broken = {"a 01 01:00", "a 01 02:00"}
    else:
        await skip_until(p, "01 02:30")
    await p.to("01 03:30")
    p.broken.clear()
    plan, _ = await repaired(p, name, day(1, 2))
    assert (p.ran, plan.complete, counts(plan)) == ([], False, {name: {"wait": 1}})
    await follow_advice(p, plan.steps[0])
    assert p.ran == [f"{job} 01 02:00" for job in "abc"]
    _, after = await repaired(p, name, day(1, 2))
    assert (p.ran, after.complete) == ([], True)


async def test_a_follower_lacks_no_time_that_it_has_followed_or_that_was_dismissed(p):
    await p.job("a", HOURLY, latest_only=False)
    await follower(p, "b", "a")
    await follower(p, "any", "a", AfterCondition.ANY)
    p.broken.add("a 01 01:00")
    await p.to("01 02:30")
    assert hours(p, "any") == [1, 2]
    plan, _ = await repaired(p, "any", day(1))
    assert (p.ran, plan.steps) == ([], ())
    await p.client.dismiss("a")
    plan, _ = await repaired(p, "b", day(1))
    assert (p.ran, plan.complete, counts(plan)) == ([], True, {"b": {"leave": 1}})


async def test_a_period_says_that_the_runs_of_a_follower_are_held(p):
    await p.job("a", HOURLY)
    await follower(p, "b", "a")
    await p.client.pause_job("b")
    await p.to("01 01:30")
    plan, _ = await repaired(p, "b", day(1))
    assert (p.ran, plan.complete) == ([], False)
    assert plan.steps[0].reason.endswith("tocsin job resume default/b")


async def test_the_advice_for_an_evicted_follower_says_what_it_would_repeat(p):
    await p.job("a", HOURLY)
    await follower(p, "b", "a", keep_runs=1, latest_only=True)
    p.broken = {"b 01 01:00", "b 01 02:00"}
    await p.to("01 03:30")
    p.broken.clear()
    plan, _ = await repaired(p, "b", day(1, 1), day(1, 1))
    assert p.ran == []
    assert "repeats that job's successes" in plan.steps[0].reason
    assert "parts" not in plan.steps[0].reason


@pytest.mark.parametrize("first", [None, day(1)])
async def test_a_namespace_without_jobs_is_not_found(p, first):
    await p.job("a", HOURLY)
    with pytest.raises(NotFound, match="no job in namespace defualt"):
        await p.client.repair_undone("defualt/", from_time=first)
