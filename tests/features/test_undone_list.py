"""What enters and leaves the list of undone work, compared with the calls of the handlers."""

from datetime import UTC, datetime
from unittest import mock

import pytest

from tests.support.nights import HOURLY, nights  # noqa: F401
from tocsin import Worker
from tocsin.errors import InvalidArgument
from tocsin.v1 import job_pb2
from tocsin_node.service.problems import undone

# ruff: noqa: F811

EACH_TIME = {"latest_only": False}


def at(day, hour=1):
    return datetime(2027, 1, day, hour, tzinfo=UTC)


def run_of(job, day, hour=1):
    return f"pay/{job}/{at(day, hour):%Y%m%dT%H%M%SZ}"


async def test_a_failed_customer_stays_listed_through_later_successes_and_eviction(nights):
    await nights.job("bill", listed=True, keep_runs=1)
    nights.broken.add("bill 01T01 globex")
    await nights.to("01T02:00")
    (work,) = await nights.client.list_undone("pay/bill")
    assert (work.run, work.error) == (run_of("bill", 1), "card expired")
    nights.broken.add("bill 02T01 acme")
    await nights.to("04T02:00")
    assert run_of("bill", 1) not in [run.name async for run in nights.client.list_runs("pay/bill")]
    assert await nights.listed() == ["bill 01T01 globex: failed", "bill 02T01 acme: failed"]
    assert (await nights.client.get_job("pay/bill")).undone_count == 2


async def test_an_entry_leaves_when_its_retry_succeeds_and_not_when_it_starts(nights):
    await nights.job("bill", listed=True)
    nights.broken |= {"bill 01T01 globex", "bill 01T01 acme"}
    await nights.to("01T02:00")
    nights.broken.remove("bill 01T01 acme")
    await nights.client.pause_queue("default")
    await nights.client.retry_runs([run_of("bill", 1)])
    assert [work.running for work in await nights.client.list_undone()] == [True]
    await nights.client.resume_queue("default")
    await nights.to("01T03:00")
    assert await nights.listed() == ["bill 01T01 globex: failed"]
    nights.broken.clear()
    await nights.client.retry_runs([run_of("bill", 1)])
    await nights.to("01T04:00")
    assert await nights.listed() == []
    assert sorted(nights.done) == [f"bill 01T01 {name}" for name in ("acme", "globex", "initech")]


@pytest.mark.parametrize(
    ("keys", "is_latest_only"),
    [
        ({}, True),
        ({"parts": 2}, True),
        ({"misfire": "all"}, False),
        ({"overlap": "queue_all"}, False),
        ({"listed": True}, False),
        ({"latest_only": False}, False),
        ({"misfire": "all", "latest_only": True}, True),
    ],
)
async def test_a_job_is_latest_only_unless_each_time_matters(nights, keys, is_latest_only):
    await nights.job("a", **keys)
    assert (await nights.client.get_job("pay/a")).effective_latest_only == is_latest_only


async def test_only_a_pipeline_within_the_namespace_makes_each_time_matter(nights):
    await nights.job("a")
    await nights.job("other/b", after="pay/a")
    await nights.job("cleanup", after="pay/a:failure")
    assert (await nights.client.get_job("pay/a")).effective_latest_only
    await nights.job("c", after="pay/a")
    assert not (await nights.client.get_job("pay/a")).effective_latest_only


@pytest.mark.parametrize("by_trigger", [False, True])
async def test_a_latest_only_job_keeps_its_newest_failure_until_a_later_success(nights, by_trigger):
    await nights.job("sync")
    nights.broken |= {"sync 01T01", "sync 02T01"}
    await nights.to("02T02:00")
    assert await nights.listed() == ["sync 02T01: failed"]
    nights.broken.clear()
    await nights.client.retry_runs([run_of("sync", 1)])
    await nights.to("02T03:00")
    assert (nights.done, await nights.listed()) == (["sync 01T01"], ["sync 02T01: failed"])
    if by_trigger:
        await nights.client.trigger("pay/sync")
    await nights.to("02T04:00" if by_trigger else "03T02:00")
    assert await nights.listed() == []


async def test_an_edit_changes_no_entry(nights):
    await nights.job("a", **EACH_TIME)
    nights.broken.add("a 01T01")
    await nights.to("01T02:00")
    await nights.job("a", latest_only=True)
    await nights.to("02T02:00")
    assert (nights.done, await nights.listed()) == (["a 02T01"], ["a 01T01: failed"])


@pytest.mark.parametrize(
    ("keys", "time", "expected"),
    [
        ({}, "01T01:05", []),
        ({}, "01T05:00", ["a 01T01: cancelled"]),
        (EACH_TIME, "01T01:05", ["a 01T01: cancelled"]),
    ],
)
@pytest.mark.parametrize("by_filter", [False, True])
async def test_a_cancelled_time_enters_if_it_was_stuck_or_matters(
    nights, keys, time, expected, by_filter
):
    await nights.job("a", **keys)
    nights.hanging.add("a 01T01")
    await nights.to(time)
    assert await nights.listed() == (["a 01T01: stuck"] if time == "01T05:00" else [])
    which = "--job pay/a --filter state=RETRY_WAIT --yes" if by_filter else run_of("a", 1)
    nights.tocsin(f"run cancel {which}")
    await nights.to("01T08:00")
    assert (nights.done, await nights.listed()) == ([], expected)


async def test_a_stuck_trigger_that_is_cancelled_stays_until_its_key_is_cancelled(nights):
    await nights.job("mail", cron="")
    nights.hanging.add("mail -")
    run = await nights.client.trigger("pay/mail", key="order-7")
    await nights.to("01T05:00")
    await nights.client.cancel_runs([run.name])
    await nights.to("01T08:00")
    nights.hanging.clear()
    await nights.client.trigger("pay/mail", key="order-7")
    await nights.to("01T09:00")
    assert await nights.listed() == ["mail -: cancelled"]
    await nights.client.cancel_by_key("pay/mail", "order-7")
    assert await nights.listed() == []


async def test_a_failed_trigger_is_listed_once_through_a_retry_and_its_cancellation(nights):
    await nights.job("mail", cron="")
    nights.broken.add("mail -")
    run = await nights.client.trigger("pay/mail")
    await nights.to("01T01:00")
    assert await nights.listed() == ["mail -: failed"]
    await nights.client.pause_queue("default")
    await nights.client.retry_runs([run.name])
    assert await nights.listed() == ["mail -: failed"]
    await nights.client.cancel_runs([run.name])
    assert await nights.listed() == ["mail -: cancelled"]
    await nights.client.resume_queue("default")
    await nights.client.retry_runs([run.name])
    await nights.to("01T02:00")
    assert await nights.listed() == ["mail -: failed"]
    assert (await nights.client.get_job("pay/mail")).undone_count == 1
    await nights.client.dismiss_failures("pay/mail")
    assert await nights.listed() == []


async def skip_three_hours(nights, **keys):
    await nights.job("a", HOURLY, overlap="skip", **keys)
    nights.hanging.add("a 01T01")
    await nights.to("01T04:10")
    nights.hanging.clear()
    await nights.to("01T05:10")
    assert nights.done == ["a 01T01", "a 01T05"]


async def test_consecutive_skips_share_an_entry_that_shrinks_as_they_are_run(nights):
    await skip_three_hours(nights, **EACH_TIME)
    assert await nights.listed() == ["a 01T02..01T04: skipped"]
    await nights.client.backfill("pay/a", at(1, 3), at(1, 3))
    await nights.to("01T05:20")
    assert await nights.listed() == ["a 01T02: skipped", "a 01T04: skipped"]
    nights.broken.add("a 01T04")
    await nights.client.backfill("pay/a", at(1, 2), at(1, 4))
    await nights.to("01T05:30")
    assert await nights.listed() == ["a 01T04: failed"]


async def test_the_rest_of_partly_dismissed_skips_leaves_once_it_has_run(nights):
    await skip_three_hours(nights, **EACH_TIME)
    await nights.client.dismiss_failures("pay/a", at(1, 2), at(1, 2))
    assert await nights.listed() == ["a 01T03..01T04: skipped"]
    await nights.client.backfill("pay/a", at(1, 3), at(1, 4))
    await nights.to("01T05:30")
    assert await nights.listed() == []


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (None, []),
        ({"after": "pay/a", "handler": "none"}, ["a 01T02..01T04: skipped (quiet)"]),
        ({"cron": "0 0 * * *", "needs": "pay/a"}, ["a 01T02..01T04: skipped"]),
    ],
)
async def test_a_skip_in_a_pipeline_is_quiet_unless_a_run_needs_it(nights, report, expected):
    await nights.job("a", HOURLY, overlap="skip")
    if report:
        await nights.job("report", **report)
    await skip_three_hours(nights)
    assert await nights.listed("pay/a") == expected


@pytest.mark.parametrize("fails", [False, True])
async def test_a_merged_time_has_the_result_of_its_covering_run(nights, fails):
    await nights.job("a", HOURLY, misfire="all", overlap="queue_one")
    nights.hanging.add("a 01T01")
    nights.broken |= {"a 01T02"} if fails else set()
    await nights.to("01T04:10")
    nights.hanging.clear()
    await nights.to("01T04:50")
    assert await nights.listed() == ["a 01T02..01T04: failed"] * fails


@pytest.mark.parametrize(
    "keys", [{"misfire": "skip"}, {"start_deadline": "5m"}], ids=["missed", "lapsed"]
)
async def test_times_that_a_policy_drops_enter(nights, keys):
    await nights.job("a", HOURLY, **EACH_TIME, **keys)
    if "misfire" in keys:
        await nights.client.pause_job("pay/a", hold=False)
    else:
        await nights.client.pause_queue("default")
    await nights.to("01T03:30")
    await nights.client.resume_job("pay/a")
    await nights.to("01T03:40")
    assert (nights.done, await nights.listed()) == ([], ["a 01T01..01T03: skipped"])


async def test_times_that_an_edit_skips_during_a_pause_enter(nights):
    await nights.job("a", HOURLY, misfire="all")
    await nights.client.pause_job("pay/a", hold=False)
    await nights.to("01T02:30")
    await nights.job("a", "0 1-23 * * *", misfire="all")
    await nights.client.resume_job("pay/a")
    await nights.to("01T03:30")
    assert (nights.done, await nights.listed()) == (["a 01T03"], ["a 01T01..01T02: skipped"])


async def test_resume_with_skip_adds_nothing(nights):
    await nights.job("a", HOURLY, **EACH_TIME)
    await nights.job("b", after="pay/a")
    for held in "pay/b", "pay/a":
        await nights.client.pause_job(held, hold=True)
        await nights.cluster.advance("2h")
    for held in "pay/a", "pay/b":
        await nights.client.resume_job(held, skip=True)
    await nights.to("01T04:40")
    assert (nights.done, await nights.listed()) == (["a 01T01", "a 01T02"], [])


async def test_resume_with_skip_writes_off_no_failure_whose_repair_was_waiting(nights):
    await nights.job("a", **EACH_TIME)
    await nights.job("mail", cron="")
    nights.broken |= {"a 01T01", "mail -"}
    await nights.client.trigger("pay/mail")
    await nights.to("01T02:00")
    nights.broken.clear()
    await nights.client.pause_queue("default")
    for job in "pay/a", "pay/mail":
        await nights.client.repair_undone(job)
        await nights.client.pause_job(job, hold=True)
        await nights.client.resume_job(job, skip=True)
    await nights.client.resume_queue("default")
    await nights.to("01T03:00")
    assert (nights.done, await nights.listed()) == (["mail -"], ["a 01T01: cancelled"])
    await nights.client.repair_undone("pay/")
    await nights.to("01T04:00")
    assert (sorted(nights.done), await nights.listed()) == (["a 01T01", "mail -"], [])


async def test_tolerated_listed_parts_are_quiet(nights):
    await nights.job("bill", listed=True, tolerate=1)
    await nights.job("fixed", parts=["acme", "globex"], tolerate=1, **EACH_TIME)
    nights.broken |= {"bill 01T01 globex", "fixed 01T01 globex"}
    await nights.to("01T02:00")
    assert await nights.listed() == ["bill 01T01 globex: tolerated (quiet)"]
    job = await nights.client.get_job("pay/bill")
    assert (job.undone_count, job.quiet_undone_count) == (0, 1)
    assert await nights.client.list_undone(skip_quiet=True) == []


async def urgent(nights):
    groups = await nights.client.list_problems()
    return [group.problem.kind for group in groups if group.problem.urgent]


@pytest.mark.parametrize("keys", [EACH_TIME, {}], ids=["each time", "latest only"])
@pytest.mark.parametrize("remedy", ["repair", "dismiss"])
async def test_a_failed_repeat_of_a_success_is_undone(nights, keys, remedy):
    await nights.job("a", **keys)
    await nights.to("02T02:00")
    nights.broken.add("a 01T01")
    for _ in range(2):
        await nights.client.backfill("pay/a", at(1), at(1), again=True)
        await nights.cluster.advance("10m")
        assert (await nights.listed(), await urgent(nights)) == (["a 01T01: failed"], ["undone"])

    nights.broken.clear()
    if remedy == "dismiss":
        await nights.client.dismiss("pay/a")
    await nights.client.repair_undone("pay/a")
    await nights.cluster.advance("10m")
    assert (await nights.listed(), await urgent(nights)) == ([], [])
    assert nights.done == ["a 01T01", "a 02T01"] + ["a 01T01"] * (remedy == "repair")


@pytest.mark.parametrize("is_evicted", [False, True])
async def test_the_repair_of_a_failed_repeat_runs_only_its_failed_parts(nights, is_evicted):
    await nights.job("bill", listed=True, keep_runs=1 if is_evicted else 100)
    await nights.to("01T02:00")
    nights.broken |= {"bill 01T01 globex", "bill 02T01 acme"}
    await nights.client.backfill("pay/bill", at(1), at(1), again=True)
    await nights.to("03T02:00")
    assert await nights.listed() == ["bill 01T01 globex: failed", "bill 02T01 acme: failed"]
    nights.broken.clear()
    nights.done.clear()
    await nights.client.repair_undone("pay/bill")
    await nights.to("03T03:00")
    assert sorted(nights.done) == ["bill 01T01 globex", "bill 02T01 acme"]
    assert await nights.listed() == []


async def test_a_cancelled_repeat_of_a_success_adds_nothing(nights):
    await nights.job("a", **EACH_TIME)
    await nights.to("01T02:00")
    nights.hanging.add("a 01T01")
    await nights.client.backfill("pay/a", at(1), at(1), again=True)
    await nights.cluster.advance("1m")
    await nights.client.cancel_runs([(await nights.cluster.runs("pay/a"))[-1].name])
    await nights.cluster.advance("10m")
    assert (nights.done, await nights.listed()) == (["a 01T01"], [])


async def test_a_latest_only_job_owes_an_overtaken_time_only_if_a_person_asks_for_it(nights):
    await nights.job("a", HOURLY, overlap="allow")
    nights.hanging.add("a 01T01")
    await nights.to("01T02:05")
    nights.hanging.clear()
    nights.broken.add("a 01T01")
    await nights.to("01T02:20")
    assert (await nights.client.get_run(run_of("a", 1))).state == "FAILED"
    assert (nights.done, await nights.listed()) == (["a 01T02"], [])

    await nights.client.retry_runs([run_of("a", 1)])
    await nights.to("01T02:30")
    assert (await nights.listed(), await urgent(nights)) == (["a 01T01: failed"], ["undone"])
    await nights.to("01T03:05")
    assert await nights.listed() == []


async def test_a_follower_lists_its_own_failures_but_not_its_wait(nights):
    await nights.job("bill")
    await nights.job("report", after="pay/bill")
    nights.broken |= {"bill 01T01", "report 02T01"}
    await nights.to("03T02:00")
    assert await nights.listed() == ["bill 01T01: failed", "report 02T01: failed"]
    nights.broken.clear()
    await nights.client.repair_undone("pay/", from_time=at(1), to_time=at(2))
    await nights.to("03T03:00")
    assert await nights.listed() == []
    assert nights.done.count("report 01T01") == nights.done.count("report 02T01") == 1


async def test_pages_have_each_row_once_in_order(nights):
    await nights.job("a", HOURLY, **EACH_TIME)
    await nights.job("a-b", cron="")
    nights.broken |= {"a 01T01", "a 01T02", "a 01T03", "a-b -"}
    for _ in range(5):
        await nights.client.trigger("pay/a-b")
    await nights.to("01T03:10")
    request = job_pb2.ListUndoneRequest(page_size=2)
    pages = nights.client._pages(lambda stubs: stubs.jobs.ListUndone, request)
    paged = [work.run async for page in pages for work in page.work]
    assert paged == [work.run for work in await nights.client.list_undone()]
    assert len(set(paged)) == 8


async def paged_runs(nights, size):
    request = job_pb2.ListUndoneRequest(page_size=size)
    pages = nights.client._pages(lambda stubs: stubs.jobs.ListUndone, request)
    return [work.run async for page in pages for work in page.work]


async def test_a_page_reads_only_its_own_failed_runs(nights, monkeypatch):
    await nights.job("a", cron="", overlap="allow")
    nights.broken.add("a -")
    runs = await nights.client.trigger_many(["pay/a"] * 60)
    await nights.to("01T00:40")
    key_of_run = mock.Mock(wraps=undone._key_of_run)
    monkeypatch.setattr(undone, "_key_of_run", key_of_run)
    assert sorted(await paged_runs(nights, 10)) == sorted(run.name for run in runs)
    assert key_of_run.call_count < 2 * len(runs)


async def test_a_list_of_many_jobs_has_the_same_rows_without_reading_the_indexes(
    nights, monkeypatch
):
    for name in "a", "a-b", "fine", "hangs", "pay-eu/c":
        await nights.job(name, HOURLY, **EACH_TIME)
    nights.broken |= {"a 01T01", "a 01T02", "a 01T03", "a-b 01T02", "c 01T01"}
    nights.hanging.add("hangs 01T01")
    await nights.to("01T05:10")
    rows = await nights.client.list_undone()
    assert {row.job for row in rows} == {"pay/a", "pay/a-b", "pay/hangs", "pay-eu/c"}
    monkeypatch.setattr(undone.undone, "candidate_count", lambda state: 10_000)
    monkeypatch.delattr(undone, "candidates")
    assert await paged_runs(nights, 2) == [row.run for row in rows]
    assert await nights.client.list_undone("pay/") == [row for row in rows if "pay/" in row.job]


async def test_a_list_can_have_only_quiet_rows_or_a_few_of_each_job(nights):
    async def listed(**fields):
        request = job_pb2.ListUndoneRequest(page_size=1, **fields)
        pages = nights.client._pages(lambda stubs: stubs.jobs.ListUndone, request)
        return [(work.run, work.has_more) async for page in pages for work in page.work]

    await nights.job("a", HOURLY, **EACH_TIME)
    await nights.job("b", listed=True)
    await nights.client.update_job("pay/b", tolerate=1)
    nights.broken |= {"a 01T01", "a 01T02", "a 01T03", "b 01T01 acme"}
    await nights.to("01T03:10")
    oldest, quiet = [(run_of("a", 1), False), (run_of("a", 1, 2), True)], [(run_of("b", 1), False)]
    assert await listed(rows_per_job=2) == oldest + quiet
    assert await listed(rows_per_job=2, skip_quiet=True) == oldest
    assert await listed(only_quiet=True) == quiet
    for fields in {"rows_per_job": -1}, {"only_quiet": True, "skip_quiet": True}:
        with pytest.raises(InvalidArgument):
            await listed(**fields)


async def test_no_repair_of_a_period_is_advised_for_a_dismissed_cancellation(nights):
    """After the run's eviction, it would run the finished parts again, under new keys."""
    nights.hanging.add("a 01T01 globex")
    await nights.job("a", HOURLY, listed=True, keep_runs=1)
    await nights.job("report", "5 3 * * *", needs="pay/a")
    await nights.to("01T01:05")
    await nights.client.cancel_runs(["pay/a/20270101T010000Z"])
    await nights.to("01T01:10")
    await nights.client.dismiss("pay/a")
    await nights.to("01T04:30")
    report = nights.tocsin("job get pay/report")
    assert "was cancelled" in report
    assert "--from" not in report


async def test_the_advice_for_a_period_does_not_run_the_dismissed_work_of_another_job(nights):
    await nights.job("a", HOURLY)
    await nights.job("report", HOURLY, listed=True, needs="pay/a", overlap="allow", keep_runs=1)
    nights.broken |= {"report 01T02 globex", "report 01T04 globex"}
    for hour in 0, 2:
        await nights.to(f"01T0{hour}:40")
        await nights.client.pause_job("pay/a", hold=False)
        await nights.to(f"01T0{hour + 1}:10")
        await nights.client.resume_job("pay/a", skip=True)
    await nights.client.dismiss("pay/report")
    await nights.to("01T04:30")
    (fix,) = (line for line in nights.tocsin("job get pay/report").split("\n") if "fix  " in line)
    nights.tocsin(f"{fix.partition('tocsin ')[2]} --yes --no-wait")
    await nights.to("01T04:40")
    assert nights.done.count("report 01T02 acme") == 1
    assert "report 01T03 acme" in nights.done


async def test_a_row_of_skips_leaves_out_a_time_at_which_the_job_was_latest_only(nights):
    nights.hanging.add("a 01T01")
    await nights.job("a", HOURLY, overlap="skip")
    await nights.job("b", after="pay/a")
    await nights.to("01T02:30")
    await nights.client.delete_job("pay/b")
    await nights.to("01T03:30")
    await nights.job("b", after="pay/a")
    await nights.to("01T04:30")
    skips = [row for row in await nights.listed("pay/a") if "skipped" in row]
    assert skips == ["a 01T02: skipped (quiet)", "a 01T04: skipped (quiet)"]


async def test_cancel_running_spares_a_triggered_run_that_a_pause_holds_up(nights):
    """The first step of an undo must also stop the bad deploy's policy."""
    await nights.job("a", HOURLY, parts=["acme"], overlap="cancel_running")
    await nights.client.pause_queue("default")
    await nights.client.trigger("pay/a")
    await nights.to("01T01:10")
    await nights.client.resume_queue("default")
    await nights.to("01T01:20")
    assert nights.done == ["a - acme", "a 01T01 acme"]


@pytest.mark.parametrize("latest_only", [False, True])
async def test_a_cancellation_says_that_work_stays_undone_only_if_it_does(nights, latest_only):
    await nights.job("a", latest_only=latest_only)
    await nights.client.pause_queue("default")
    await nights.to("01T01:05")
    output = nights.tocsin("run cancel pay/a/20270101T010000Z")
    assert ("stays undone" in output) == bool(await nights.listed()) == (not latest_only)


async def test_each_end_of_a_rebuilt_run_starts_its_follower_with_a_new_key(nights):
    keys = []
    worker = Worker(queues=["own"])
    worker.add_handler("note", lambda ctx: keys.append(ctx.idempotency_key))
    await nights.cluster.serve(worker)
    await nights.job("a", HOURLY, latest_only=False, keep_runs=1)
    await nights.job("tidy", after="pay/a:any", handler="note", queue="own", keep_runs=1)
    nights.broken.update(f"a 01T0{hour}" for hour in range(1, 6))
    run = "pay/a/20270101T010000Z"
    for hour, is_cancelled in ((3, True), (5, False)):
        await nights.to(f"01T0{hour}:10")
        await nights.client.pause_job("pay/a", hold=True)
        nights.tocsin(f"job repair pay/a --run {run} --yes --no-wait", code=10)
        if is_cancelled:
            nights.tocsin(f"run cancel {run}")
        await nights.client.resume_job("pay/a")
    await nights.to("01T05:20")
    assert len(set(keys)) == len(keys) == 7
