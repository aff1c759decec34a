"""An `after` run that covers several times decides the result of each."""

import pytest

from tests.features import test_forgetting
from tests.features.test_forgetting import follower, shown
from tests.features.test_repair import DAILY, repaired
from tests.support.pipeline import day
from tocsin_node.core.rules.pauses import holds

p = test_forgetting.p

# The covering run is named after its last time with `LATEST`, and after its first with `ALL`.
NOMINAL = pytest.mark.parametrize(("misfire", "nominal"), [("LATEST", 3), ("ALL", 1)])


async def fail_three_days_at_once(p, misfire, nominal):
    await p.job("extract", DAILY, misfire_policy=misfire, overlap_policy="QUEUE_ONE")
    await follower(p, "load", "extract")
    await p.client.pause_job("extract", hold=False)
    await p.to("03 12:00")
    p.broken.add(f"load 0{nominal} 01:00")
    await p.client.resume_job("extract")
    await p.to("03 13:00")
    p.broken.clear()
    (run,) = await p.cluster.runs("load")
    assert run.state == "FAILED"


async def run_again(p, first, last):
    await p.client.backfill("extract", day(first), day(last, 1), again=True)
    await p.cluster.advance("1m")


@NOMINAL
async def test_a_repair_of_a_covered_time_retries_the_covering_run(p, misfire, nominal):
    await fail_three_days_at_once(p, misfire, nominal)
    plan = await p.client.repair_undone("default/", from_time=day(2), to_time=day(2, 23))
    assert (plan.complete, plan.run_count) == (False, 1)
    await p.cluster.advance("1m")
    assert [run.state for run in await p.cluster.runs("load")] == ["SUCCEEDED"]


@NOMINAL
async def test_the_success_of_one_time_leaves_the_others_failed(p, misfire, nominal):
    await fail_three_days_at_once(p, misfire, nominal)
    await run_again(p, nominal, nominal)
    assert await shown(p, "load", nominal) == ["succeeded"]
    plan, after = await repaired(p, "default/", day(1))
    assert (p.ran, after.complete) == ([], False)
    (step,) = plan.steps
    assert (step.from_time, step.to_time) == (day(1, 1), day(3, 1))
    assert "a retry would repeat that; backfill the other times" in step.reason


@NOMINAL
async def test_a_success_for_each_time_settles_the_covering_failure(p, misfire, nominal):
    await fail_three_days_at_once(p, misfire, nominal)
    await run_again(p, 1, 3)
    assert await shown(p, "load", 1, 3) == ["succeeded"] * 3


async def test_a_covering_success_settles_the_failure_of_one_time(p):
    await fail_three_days_at_once(p, "LATEST", 3)
    p.broken.add("load 02 01:00")
    await run_again(p, 2, 2)
    await repaired(p, "default/", day(3))
    assert await shown(p, "load", 2) == ["succeeded"]


async def test_a_hold_does_not_hide_the_new_result_of_a_failed_time(p, monkeypatch):
    monkeypatch.setattr(holds, "HELD_MAX", 1)
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    p.broken |= {"load 01 01:00", "load 02 01:00"}
    await p.to("02 12:00")
    p.broken.clear()
    await p.client.pause_job("load", hold=True)
    await run_again(p, 1, 1)
    await p.to("03 12:00")
    await p.client.resume_job("load")
    await p.to("03 13:00")
    assert await shown(p, "load", 1, 3) == ["succeeded", "failed", "succeeded"]


async def cancel_before_it_starts(p, job, number):
    await p.client.pause_job(job, hold=True)
    await run_again(p, number, number)
    await p.client.resume_job(job, skip=True)


async def test_a_rerun_that_never_started_leaves_a_covered_success(p):
    await fail_three_days_at_once(p, "LATEST", 3)
    await repaired(p, "default/", day(1))
    await cancel_before_it_starts(p, "load", 2)
    assert await shown(p, "load", 2) == ["succeeded"]


async def merge_around_the_second_day(p, monkeypatch, broken):
    monkeypatch.setattr(holds, "HELD_MAX", 1)
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    await follower(p, "report", "load")
    p.broken.add(f"{broken} 02 01:00")
    await p.to("03 12:00")
    p.broken.clear()
    await p.client.pause_job("load", hold=True)
    await run_again(p, 1, 1)
    await run_again(p, 3, 3)
    await p.client.resume_job("load")
    await p.to("03 13:00")


async def test_a_merged_run_settles_no_failure_in_its_gap_further_down(p, monkeypatch):
    await merge_around_the_second_day(p, monkeypatch, "report")
    assert await shown(p, "report", 2) == ["failed"]


@pytest.mark.parametrize("job", ["load", "report"])
async def test_a_time_in_the_gap_of_a_merged_run_can_be_cancelled(p, monkeypatch, job):
    await merge_around_the_second_day(p, monkeypatch, "extract")
    await cancel_before_it_starts(p, job, 2)
    assert await shown(p, job, 2) == ["cancelled"]


async def merge_all_but_the_second_day(p, monkeypatch):
    """`load` and `report` each succeed in one run for the days 1, 3, 4 and 5."""
    monkeypatch.setattr(holds, "HELD_MAX", 1)
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    await follower(p, "report", "load")
    p.broken.add("extract 02 01:00")
    await p.client.pause_job("load", hold=True)
    await p.to("05 12:00")
    p.broken.clear()
    await p.client.resume_job("load")
    await p.to("05 13:00")
    assert p.of("load") == p.of("report") == ["05 01:00"]


async def cancel_the_reruns(p, job, *numbers):
    """Unlike `resume --skip`, a cancellation lists the work that is still undone."""
    await p.client.pause_job(job, hold=True)
    for number in numbers:
        await run_again(p, number, number)
    for run in await p.cluster.runs(job):
        if run.state == "PENDING":
            await p.client.cancel_runs([run.name])
    await p.client.resume_job(job)


async def repairs_of(p, job):
    """The days that are listed as undone, and the calls that a repair of every day makes."""
    listed = [row.from_time.day for row in await p.client.list_undone(f"default/{job}")]
    before = len(p.of(job))
    await p.client.repair_undone(job, from_time=day(1), to_time=day(9))
    await p.cluster.advance("1m")
    return listed, p.of(job)[before:]


@pytest.mark.parametrize("job", ["load", "report"])
@pytest.mark.parametrize("numbers", [(1,), (4,), (5,), (1, 4), (3, 5)])
async def test_a_rerun_that_never_started_leaves_a_merged_success(p, monkeypatch, job, numbers):
    await merge_all_but_the_second_day(p, monkeypatch)
    await repaired(p, "default/", day(2))
    await cancel_the_reruns(p, job, *numbers)
    assert await repairs_of(p, job) == ([], [])


@pytest.mark.parametrize("job", ["load", "report"])
async def test_a_merged_success_does_not_hide_the_cancellation_of_its_gap(p, monkeypatch, job):
    await merge_all_but_the_second_day(p, monkeypatch)
    await cancel_the_reruns(p, job, 2)
    assert await repairs_of(p, job) == ([2], ["02 01:00"])


async def test_a_cancelled_merge_of_reruns_lists_its_only_new_time(p, monkeypatch):
    await merge_all_but_the_second_day(p, monkeypatch)
    await cancel_the_reruns(p, "load", 1, 2, 3)
    listed, calls = await repairs_of(p, "load")
    assert (listed, len(calls)) == ([1], 1)


@NOMINAL
async def test_a_cancelled_rerun_of_a_covered_success_is_not_listed(p, misfire, nominal):
    await fail_three_days_at_once(p, misfire, nominal)
    await repaired(p, "default/", day(1))
    await cancel_the_reruns(p, "load", 2)
    assert await repairs_of(p, "load") == ([], [])


@NOMINAL
async def test_a_rerun_of_the_covering_time_keeps_the_success_of_the_others(p, misfire, nominal):
    await fail_three_days_at_once(p, misfire, nominal)
    await repaired(p, "default/", day(1))
    await run_again(p, nominal, nominal)
    await cancel_the_reruns(p, "load", 2)
    assert await repairs_of(p, "load") == ([], [])


@pytest.mark.parametrize("is_rebuilt", [False, True])
async def test_a_merged_success_settles_the_cancelled_run_of_its_time(p, monkeypatch, is_rebuilt):
    monkeypatch.setattr(holds, "HELD_MAX", 3)
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    await p.client.pause_job("load", hold=True)
    await p.to("03 12:00")
    await run_again(p, 2, 2)
    await p.to("04 12:00")
    *own, merged = sorted(await p.cluster.runs("load"), key=lambda run: run.create_time)
    assert (merged.covers_from_time, merged.covers_to_time) == (day(2, 1), day(4, 1))
    for run in [merged] * is_rebuilt + own:
        await p.client.cancel_runs([run.name])
    await p.client.resume_job("load")
    await repaired(p, "load", day(4))
    assert await repairs_of(p, "load") == ([1], ["01 01:00"])


async def skip_a_merge_around_three_successes(p, monkeypatch):
    """One run of `load` for the days 1, 2 and 6 is skipped. The days between them succeeded."""
    monkeypatch.setattr(holds, "HELD_MAX", 1)
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    p.broken |= {f"extract 0{number} 01:00" for number in (1, 2, 6)}
    await p.to("06 12:00")
    p.broken.clear()
    await p.client.pause_job("load", hold=True)
    for number in 1, 2, 6:
        await run_again(p, number, number)
    await p.client.resume_job("load", skip=True)


@pytest.mark.parametrize("numbers", [(6,), (1, 6), (6, 1)])
async def test_successes_in_the_gap_of_a_merged_run_do_not_settle_it(p, monkeypatch, numbers):
    await skip_a_merge_around_three_successes(p, monkeypatch)
    for number in numbers:
        await run_again(p, number, number)
    plan = await p.client.repair_undone(
        "load", from_time=day(2), to_time=day(2, 23), validate_only=True
    )
    assert (plan.complete, [step.action for step in plan.steps]) == (False, ["refuse"])
    assert await shown(p, "load", 6) == ["succeeded"]


@pytest.mark.parametrize("numbers", [(1, 2, 6), (6, 2, 1), (6, 1, 2)])
async def test_a_success_for_each_time_settles_a_merged_run(p, monkeypatch, numbers):
    await skip_a_merge_around_three_successes(p, monkeypatch)
    for number in numbers:
        await run_again(p, number, number)
    assert await repairs_of(p, "load") == ([], [])


async def test_a_later_merged_success_counts_for_the_times_of_a_merged_run(p, monkeypatch):
    await skip_a_merge_around_three_successes(p, monkeypatch)
    await p.client.pause_job("load", hold=True)
    await run_again(p, 1, 2)
    await p.client.resume_job("load")
    await p.cluster.advance("1m")
    await run_again(p, 6, 6)
    assert await repairs_of(p, "load") == ([], [])
