"""`needs` on a whole cluster with a virtual clock."""

import functools
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.pipeline import day
from tocsin import Cron, Every, Job, Need, Notify
from tocsin.errors import FailedPrecondition, InvalidArgument, NotFound


async def test_a_failed_hour_holds_up_its_day_alone_until_it_is_retried(p):
    await p.job("ingest", "0 * * * *", keep_runs=2)
    await p.job("load", "0 0 * * *", "ingest", needs_timeout=timedelta(days=3))
    p.broken.add("ingest 02 14:00")
    await p.to("04 00:01")
    assert p.of("load") == ["02 00:00", "04 00:00"]
    repair = "tocsin job repair default/ingest --run default/ingest/20270302T140000Z"
    assert await p.reason("load/20270303T000000Z") == (
        "waits for its needs: 23 of 24 done; default/ingest at 2027-03-02T14:00:00Z failed; "
        f"run: {repair}"
    )
    (problem,) = (await p.client.get_job("load")).problems
    assert (problem.cause, str(problem.advice)) == ("needs_unmet", repair)

    await p.cluster.kill_leader()
    p.broken.clear()
    await p.client.retry_runs([problem.blocked_by])
    await p.cluster.advance(5)
    assert p.ran[-2:] == ["ingest 02 14:00", "load 03 00:00"]


async def test_a_timeout_fails_the_run_with_its_cause_and_one_retry_repairs_the_chain(p):
    await p.job("a", "0 1 * * *")
    await p.job("b", "0 1 * * *", "a", needs_timeout=timedelta(hours=1))
    await p.job("c", "0 1 * * *", Need("b", on_failure="fail"))
    await p.client.apply_job(Job(name="ops", handler="none", notify=Notify(["dead_letter"], ["b"])))
    p.broken.add("a 01 01:00")
    await p.to("01 01:59")
    assert (await p.client.get_run("default/b/20270301T010000Z")).awaits_needs
    await p.to("01 02:01")
    cause = "default/a at 2027-03-01T01:00:00Z failed"
    assert await p.reason("b/20270301T010000Z") == f"upstream-unmet: {cause}"
    assert (await p.reason("c/20270301T010000Z")).startswith("upstream-unmet: default/b at")
    (told,) = await p.cluster.runs("default/ops")
    assert (told.event.error_kind, told.event.error_message) == ("upstream-unmet", cause)

    p.broken.clear()
    results = await p.client.retry_runs(["default/a/20270301T010000Z"], downstream=True)
    assert [each.name.split("/")[1] for each in results if each.ok] == ["a", "b", "c"]
    await p.cluster.advance(5)
    assert p.ran == ["a 01 01:00", "b 01 01:00", "c 01 01:00"]


async def test_a_retry_waits_again_unless_it_ignores_needs_and_a_trigger_never_waits(p):
    await p.job("a", "0 1 * * *")
    await p.job("b", "0 1 * * *", Need("a", on_failure="fail"))
    p.broken.add("a 01 01:00")
    await p.to("01 01:01")
    run = "default/b/20270301T010000Z"
    await p.client.retry_runs([run])
    await p.cluster.advance(5)
    assert (await p.client.get_run(run)).state == "FAILED"
    assert not p.of("b")

    await p.client.retry_runs([run], ignore_needs=True)
    manual = await p.client.trigger("b")
    await p.cluster.advance(5)
    assert p.of("b") == ["01 01:00"]
    assert (await p.client.get_run(manual.name)).attempt_count == 1


async def test_a_paused_upstream_is_not_met_and_its_skipped_times_need_a_backfill(p):
    await p.job("a", "0 1 * * *")
    await p.job("b", "0 2 * * *", "a")
    await p.job("relaxed", "0 2 * * *", Need("a", if_skipped="ignore"))
    await p.client.pause_job("a", hold=False)
    await p.to("01 03:00")
    assert "because that job is paused; run: tocsin job resume default/a" in await p.reason(
        "b/20270301T020000Z"
    )
    assert not p.ran

    await p.client.resume_job("a", skip=True)
    await p.cluster.advance(5)
    assert p.ran == ["relaxed 01 02:00"]
    assert (await p.reason("b/20270301T020000Z")).endswith(
        "run: tocsin job repair default/a --from 2027-03-01T01:00:00Z --to 2027-03-01T01:00:00Z"
    )
    await p.client.backfill("a", day(1, 1), day(1, 1), downstream=True)
    await p.cluster.advance(5)
    # The run that was still waiting is released, and not run a second time.
    assert (p.of("a"), p.of("b"), p.of("relaxed")) == (["01 01:00"], ["01 02:00"], ["01 02:00"] * 2)


async def test_a_deleted_upstream_is_never_met_even_if_created_again_but_an_edit_releases(p):
    await p.job("a", "0 1 * * *")
    await p.job("b", "0 2 * * *", "a")
    await p.client.delete_job("a")
    await p.to("01 03:00")
    assert "default/a was deleted" in await p.reason("b/20270301T020000Z")
    await p.job("a", "0 1 * * *")
    await p.cluster.advance(5)
    assert "is no longer known" in await p.reason("b/20270301T020000Z")
    assert not p.ran

    await p.client.update_job("b", needs=())
    await p.cluster.advance(5)
    assert p.ran == ["b 01 02:00"]


@pytest.mark.parametrize("ledger", ["deleted", "full"])
async def test_a_repaired_run_meets_the_needs_for_all_its_times_without_a_ledger(
    p, monkeypatch, ledger
):
    await p.job("a", "0 1 * * *")
    await p.job("b", "0 2 * * *", "a", needs_timeout=timedelta(days=9))
    await p.client.pause_job("a")
    await p.to("03 12:00")
    p.broken |= {"a 03 01:00", "a 04 01:00"}
    await p.client.resume_job("a")
    await p.cluster.advance(5)
    if ledger == "deleted":
        await p.client.delete_job("a")
        await p.job("a", "0 1 * * *")
    else:
        monkeypatch.setattr("tocsin_node.core.store.ledger.RANGES_MAX", 1)
        await p.client.pause_job("a")
        await p.to("04 01:30")
        await p.client.resume_job("a", skip=True)
    await p.cluster.advance(5)
    assert not p.ran

    p.broken.clear()
    await p.client.repair_undone("default/a")
    await p.cluster.advance(30)
    assert (p.of("a"), p.of("b")) == (["03 01:00"], ["01 02:00", "02 02:00", "03 02:00"])
    grid = await p.client.job_grid("a", day(1), day(3, 23), period="day", time_zone="UTC")
    assert {cell.state for cell in grid.rows[0].cells} <= {"succeeded", "covered"}


async def test_the_start_deadline_counts_from_the_release(p):
    await p.job("a", "0 5 * * *")
    needed = Need("a", offset=timedelta(hours=4))
    await p.job("b", "0 1 * * *", needed, start_deadline=timedelta(minutes=1))
    await p.to("01 04:59")
    assert "is not due yet" in await p.reason("b/20270301T010000Z")
    await p.to("01 05:01")
    assert p.ran == ["a 01 05:00", "b 01 01:00"]


async def test_at_most_100_runs_wait_and_the_newest_covers_the_rest(p):
    await p.job("a", "0 1 * * *")
    await p.job("b", Every("10s"), Need("a", offset=timedelta(hours=1)))
    await p.to("01 00:50")
    runs = await p.cluster.runs("default/b")
    assert (len(runs), sum(run.covers_count for run in runs)) == (100, 120)
    assert all(run.awaits_needs for run in runs)


async def test_a_downstream_backfill_waits_for_its_own_runs_before_the_jobs_existed(p):
    await p.job("ingest", "0 */6 * * *", keep_runs=2)
    await p.job("left", "0 0 * * *", "ingest", keep_runs=1)
    await p.job("right", "0 0 * * *", "ingest")
    await p.job("report", "0 0 * * *", "left", "right")
    start, end = datetime(2027, 2, 10, 6, tzinfo=UTC), datetime(2027, 2, 22, tzinfo=UTC)
    backfill = functools.partial(
        p.client.backfill, "ingest", start, end, again=True, downstream=True
    )
    plan = await backfill(validate_only=True)
    assert {each.job: each.count for each in plan.downstream} == dict.fromkeys(
        ["default/left", "default/right", "default/report"], 12
    )
    p.broken.add("ingest 12 18:00")
    await backfill(request_id="r")
    await p.cluster.advance(30)
    assert sorted(p.of("report")) == [f"{n} 00:00" for n in range(11, 23) if n != 13]
    progress = await p.client.get_backfill("ingest")
    assert (progress.unfinished_count, progress.failed_count) == (3, 1)

    await p.cluster.kill_leader()
    p.broken.clear()
    await p.client.retry_runs(["default/ingest/20270212T180000Z~r"])
    await p.cluster.advance(30)
    assert len(p.ran) == len(set(p.ran)) == plan.total_count == 48 + 3 * 12
    for number in range(11, 23):
        at = [p.ran.index(f"{job} {number} 00:00") for job in ("ingest", "left", "right", "report")]
        assert at[0] < min(at[1:3]) <= max(at[1:3]) < at[3]


async def test_cancelling_a_downstream_backfill_cancels_its_downstream_runs(p):
    await p.job("a", "0 0 * * *")
    await p.job("b", "0 0 * * *", "a")
    await p.client.pause_job("a", hold=True)
    await p.client.backfill("a", datetime(2027, 1, 1, tzinfo=UTC), again=True, downstream=True)
    await p.cluster.advance(5)
    await p.client.cancel_backfill("a")
    await p.client.resume_job("a")
    await p.cluster.advance(5)
    assert {run.state for run in await p.cluster.runs("default/b")} == {"CANCELLED"}
    assert not p.ran


async def test_a_preview_pairs_the_times_and_an_offset_in_days_follows_clock_changes(p):
    await p.job("a", "0 4 * * *", zone="America/New_York")
    await p.job("b", "0 4 * * *", Need("a", offset=timedelta(days=-1)), zone="America/New_York")
    await p.job("hourly", "0 * * * *", zone="America/New_York")
    await p.job("daily", "0 4 * * *", "hourly", zone="America/New_York")
    fires = (await p.client.preview("b", after=day(12), count=5)).fires
    assert [fire.needs[0].to_time for fire in fires[1:]] == [fire.time for fire in fires[:-1]]
    fires = (await p.client.preview("daily", after=day(13), count=3)).fires
    assert [fire.needs[0].count for fire in fires] == [24, 23, 24]


async def test_definitions_that_cannot_work_are_refused(p):
    await p.client.apply_job(Job(name="manual", handler="step"))
    await p.job("a", "0 1 * * *")
    await p.job("b", "0 1 * * *", "a")
    with pytest.raises(NotFound, match="team/a, which does not exist"):
        await p.job("team/x", "0 1 * * *", "a")
    with pytest.raises(FailedPrecondition, match="has no schedule"):
        await p.job("x", "0 1 * * *", "manual")
    with pytest.raises(InvalidArgument, match="has no schedule"):
        await p.client.apply_job(Job(name="x", handler="step", needs=["a"]))
    with pytest.raises(InvalidArgument, match="queue_all or allow"):
        await p.job("x", "0 1 * * *", "a", overlap_policy="SKIP")
    with pytest.raises(FailedPrecondition, match="after itself"):
        await p.job("a", "0 1 * * *", after=["b"])
    with pytest.raises(FailedPrecondition, match="after itself"):
        await p.job("a", "0 1 * * *", "b")
    await p.job("x", "0 1 * * *")
    assert (await p.client.update_job("x", needs=["a"])).job.overlap_policy == "QUEUE_ALL"


async def test_many_runs_are_released_in_bounded_steps(p):
    await p.job("a", "0 1 * * *")
    common = {"handler": "none", "schedules": [Cron("0 1 * * *")], "needs": ["a"]}
    await p.client.apply_jobs((Job(name=f"j{n}", **common) for n in range(600)), check=True)
    await p.to("01 01:01")
    runs = [run for run in await p.cluster.runs("default/") if run.handler == "none"]
    assert len(runs) == 600
    assert not any(run.awaits_needs for run in runs)
    revisions = [run.revision for run in runs]
    assert max(map(revisions.count, set(revisions))) <= 250


async def test_the_repair_of_an_unmet_upstream_run_names_the_run_that_failed_first(p):
    await p.job("a", "0 0 * * *")
    await p.job("b", "0 0 * * *", Need("a", on_failure="fail"))
    await p.job("c", "0 0 * * *", Need("b", on_failure="fail"))
    await p.job("d", "0 0 * * *", "c")
    p.broken.add("a 02 00:00")
    await p.to("02 00:01")
    repair = "run: tocsin job repair default/a --run default/a/20270302T000000Z"
    assert (await p.reason("d/20270302T000000Z")).endswith(repair)


@pytest.mark.parametrize(
    "schedule",
    [
        Every(timedelta(hours=4)),
        Every(timedelta(hours=4), start_time=day(1, 4)),
        Cron("0 */4 * * *", start_time=day(1, 1)),
    ],
)
async def test_the_first_run_of_a_schedule_needs_a_whole_period(p, schedule):
    await p.job("ingest", "0 * * * *")
    await p.job("report", schedule, "ingest")
    p.broken.add("ingest 01 02:00")
    await p.to("01 04:45")
    (run,) = await p.cluster.runs("report")
    assert "3 of 4 done; default/ingest at 2027-03-01T02:00:00Z failed" in run.state_reason
    p.broken.clear()
    await p.client.repair_undone("default/", from_time=day(1))
    await p.cluster.advance(5)
    assert len(p.of("report")) == 1
