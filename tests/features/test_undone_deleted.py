"""What a job that is deleted and returns still owes, compared with the calls of the handlers."""

from datetime import UTC, datetime

import pytest

from tests.support.nights import HOURLY, nights  # noqa: F401

# ruff: noqa: F811

EACH_TIME = {"latest_only": False}


def at(hour):
    return datetime(2027, 1, 1, hour, tzinfo=UTC)


async def lose_three_hours(nights, **keys):
    """The job runs at 01:00 and 05:00, and is deleted between. Returns its creation's warnings."""
    await nights.job("a", HOURLY, **keys)
    await nights.to("01T01:30")
    await nights.client.delete_job("pay/a")
    await nights.to("01T04:30")
    warnings = (await nights.job("a", HOURLY, **keys)).job.warnings
    await nights.to("01T05:30")
    return " ".join(warnings)


async def test_a_returning_job_gets_its_entries_back_and_its_gap(nights):
    await nights.job("a", HOURLY, **EACH_TIME)
    nights.broken.add("a 01T01")
    await nights.to("01T01:30")
    await nights.client.delete_job("pay/a")
    await nights.to("01T04:30")
    assert await nights.listed() == []
    await nights.job("a", HOURLY, **EACH_TIME)
    assert await nights.listed() == ["a 01T01: failed", "a 01T02..01T04: gap"]
    await nights.client.backfill("pay/a", at(2), at(4), again=True)
    await nights.to("01T04:40")
    assert nights.done == ["a 01T02", "a 01T03", "a 01T04"]
    assert await nights.listed() == ["a 01T01: failed"]


async def test_failed_triggered_runs_return_as_a_count(nights):
    await nights.job("a", None)
    nights.broken.add("a -")
    for _ in range(2):
        await nights.client.trigger("pay/a")
    await nights.to("01T00:40")
    for _ in range(2):
        await nights.client.delete_job("pay/a")
        await nights.cluster.advance("1m")
        await nights.job("a", None)
        (row,) = await nights.client.list_undone("pay/a")
        assert (row.kind, row.count, row.quiet) == ("older", 2, False)
        assert not row.fix.startswith("tocsin ")
    await nights.client.dismiss("pay/a")
    assert await nights.listed() == []


async def test_a_need_waits_for_a_time_that_failed_before_the_deletion(nights):
    nights.broken.add("a 01T01")
    await nights.job("a", HOURLY)
    await nights.job("report", "5 6 * * *", needs="pay/a")
    await nights.to("01T01:30")
    await nights.client.delete_job("pay/a")
    await nights.to("01T01:40")
    await nights.job("a", HOURLY)
    await nights.to("01T07:30")
    assert "report 01T06" not in nights.done
    nights.broken.clear()
    await nights.client.repair_undone("pay/a")
    await nights.to("01T07:40")
    assert nights.done[-2:] == ["a 01T01", "report 01T06"]


async def test_the_gap_of_a_latest_only_job_is_not_listed(nights):
    assert "never ran" in await lose_three_hours(nights)
    assert await nights.listed() == []


async def test_a_run_that_the_deletion_cancels_is_listed_on_return(nights):
    await nights.job("a", **EACH_TIME)
    await nights.client.pause_queue("default")
    await nights.to("01T01:30")
    await nights.client.delete_job("pay/a", cancel_active_runs=True)
    await nights.to("01T02:00")
    await nights.job("a", **EACH_TIME)
    assert (nights.done, await nights.listed()) == ([], ["a 01T01: cancelled"])


async def test_a_pipeline_that_was_deleted_whole_lists_the_gap_at_its_top(nights):
    for until in "01T01:30", "01T04:40":
        await nights.job("a", HOURLY)
        await nights.job("b", after="pay/a")
        await nights.to(until)
        if until == "01T01:30":
            await nights.client.delete_job("pay/b")
            await nights.client.delete_job("pay/a")
            await nights.to("01T04:30")
    assert await nights.listed() == ["a 01T02..01T04: gap"]


async def test_a_followers_gap_includes_the_times_before_its_upstream_job_was_deleted(nights):
    await nights.job("a", HOURLY, latest_only=False)
    await nights.job("b", after="pay/a")
    await nights.to("01T01:30")
    await nights.client.delete_job("pay/b")
    await nights.to("01T03:30")
    await nights.client.delete_job("pay/a")
    await nights.to("01T05:30")
    await nights.job("a", HOURLY, latest_only=False)
    await nights.to("01T07:30")
    await nights.job("b", after="pay/a")
    expected = ["a 01T04..01T05: gap", "b 01T02..01T03: gap", "b 01T06..01T07: gap"]
    assert await nights.listed() == expected


@pytest.mark.parametrize("is_gone_again", [False, True])
async def test_a_gap_names_the_jobs_that_the_deleting_deploy_created(nights, is_gone_again):
    await nights.job("charge", HOURLY, **EACH_TIME)
    await nights.job("older", HOURLY)
    await nights.to("01T01:30")
    await nights.job("bill-cards", HOURLY)
    await nights.client.delete_job("pay/charge")
    await nights.to("01T03:30")
    await nights.job("later", HOURLY)
    if is_gone_again:
        await nights.client.delete_job("pay/bill-cards")
    await nights.job("charge", HOURLY, **EACH_TIME)
    (gap,) = await nights.client.list_undone("pay/charge")
    assert (gap.count, gap.created_jobs) == (2, ("pay/bill-cards",))


async def test_a_paused_job_has_no_gap(nights):
    assert await lose_three_hours(nights, paused=True, **EACH_TIME) == ""
    assert (nights.done, await nights.listed()) == ([], [])
    assert [each.gap_count for each in await nights.client.audit_jobs("pay/a")] == [0]


async def test_a_finished_job_has_no_gap_and_its_return_warns(nights):
    warnings = await lose_three_hours(nights, max_runs=1, **EACH_TIME)
    assert "had finished" in warnings
    assert "tocsin " not in warnings + nights.tocsin("job audit pay/")
    assert (nights.done, await nights.listed()) == (["a 01T01", "a 01T05"], [])


async def test_a_gap_ends_where_max_runs_would_have(nights):
    await lose_three_hours(nights, max_runs=3, **EACH_TIME)
    assert await nights.listed() == ["a 01T02..01T03: gap"]


@pytest.mark.parametrize("keys", [{}, {"latest_only": True}])
async def test_a_need_across_a_gap_waits_until_the_gap_has_run(nights, keys):
    await nights.job("a", HOURLY, **keys)
    await nights.job("report", "5 6 * * *", needs="pay/a")
    await lose_three_hours(nights, **keys)
    await nights.to("01T07:30")
    assert "report 01T06" not in nights.done
    await nights.client.backfill("pay/a", at(2), at(4), again=True)
    await nights.to("01T07:40")
    assert nights.done[-4:] == ["a 01T02", "a 01T03", "a 01T04", "report 01T06"]


@pytest.mark.parametrize(
    ("need", "starts"), [({"if_skipped": "ignore"}, True), ({"only": "last"}, False)]
)
async def test_the_options_of_a_need_treat_a_gap_as_skipped_times(nights, need, starts):
    await nights.job("a", HOURLY)
    await nights.job("report", "45 4 * * *", needs=[{"job": "pay/a", **need}])
    await lose_three_hours(nights)
    assert ("report 01T04" in nights.done) == starts


@pytest.mark.parametrize("keys", [EACH_TIME, {"after": "pay/up"}], ids=["cron", "after"])
@pytest.mark.parametrize("hours", [(2, 3, 4), (3, 4, 2)])
async def test_dismissing_times_one_by_one_leaves_exactly_the_others(nights, keys, hours):
    await nights.job("up", HOURLY)
    await lose_three_hours(nights, **keys)
    left = {2, 3, 4}
    for hour in hours:
        await nights.client.dismiss_failures("pay/a", at(hour), at(hour))
        left.remove(hour)
        rows = await nights.client.list_undone("pay/a")
        assert {time for row in rows for time in (row.from_time, row.to_time)} == set(map(at, left))
        assert sum(row.count for row in rows) == len(left)


@pytest.mark.parametrize("name", ["a", "report"])
async def test_a_deletion_that_cancels_a_repeat_leaves_the_success_done(nights, name):
    definitions = {"a": EACH_TIME, "report": {"after": "pay/a"}}
    for job, keys in definitions.items():
        await nights.job(job, HOURLY, **keys)
    await nights.to("01T01:10")
    await nights.job(name, HOURLY, queue="unserved", **definitions[name])
    await nights.client.backfill("pay/a", at(1), at(1), again=True, downstream=name == "report")
    await nights.to("01T01:15")
    waiting = nights.client.list_runs(f"pay/{name}", filter="state=PENDING")
    assert len([run async for run in waiting]) == 1
    await nights.client.delete_job(f"pay/{name}", cancel_active_runs=True)
    await nights.to("01T01:20")
    await nights.job(name, HOURLY, **definitions[name])
    assert await nights.listed() == []


@pytest.mark.parametrize(("hour", "is_met"), [(3, True), (4, False)])
async def test_a_need_waits_only_for_the_rest_of_a_gap_that_was_partly_filled(nights, hour, is_met):
    await lose_three_hours(nights, **EACH_TIME)
    await nights.client.backfill("pay/a", at(3), at(3), again=True)
    await nights.to("01T05:35")
    await nights.client.delete_job("pay/a")
    await nights.to("01T05:40")
    await nights.job("a", HOURLY, **EACH_TIME)
    await nights.job("report", "5 * * * *", needs="pay/a")
    time = at(hour).replace(minute=5)
    await nights.client.backfill("pay/report", time, time, again=True)
    await nights.to("01T05:50")
    assert (f"report 01T0{hour}" in nights.done) == is_met


async def test_a_need_does_not_wait_for_a_skipped_time_that_ran_before_the_deletion(nights):
    await nights.job("a", HOURLY, **EACH_TIME)
    await nights.client.pause_job("pay/a", hold=False)
    await nights.to("01T03:30")
    await nights.job("a", "0 0-23 * * *", **EACH_TIME)  # A new schedule skips the paused times.
    await nights.client.resume_job("pay/a")
    await nights.client.backfill("pay/a", at(2), at(2))
    await nights.to("01T03:35")
    await nights.client.delete_job("pay/a")
    await nights.to("01T03:40")
    await nights.job("a", HOURLY, **EACH_TIME)
    await nights.job("report", "5 * * * *", needs="pay/a")
    await nights.client.backfill("pay/report", at(2), at(3).replace(minute=5), again=True)
    await nights.to("01T03:50")
    assert nights.done == ["a 01T02", "report 01T02"]


async def test_a_need_ignores_a_failed_backfill_from_before_a_job_that_was_never_deleted(nights):
    await nights.to("01T02:30")
    await nights.job("a", HOURLY)
    await nights.job("report", "5 4 * * *", needs="pay/a")
    nights.broken.add("a 01T01")
    await nights.client.backfill("pay/a", at(1), at(1), again=True)
    await nights.to("01T04:30")
    assert await nights.listed() == ["a 01T01: failed"]
    assert "report 01T04" in nights.done
