"""Needs, repairs and the grid give the same answers after runs and other records are evicted."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest

from tests.features.test_repair import DAILY, counts, repaired
from tests.features.test_stored_repairs import follow_the_advice
from tests.support.old_repairs import begin_old_repair
from tests.support.pipeline import ONCE, Pipeline, day
from tocsin import Job, Need, Worker
from tocsin.errors import ApiError
from tocsin.testing import Cluster
from tocsin_node.core.rules.pipelines import backfill, reruns
from tocsin_node.core.store import ledger, retention
from tocsin_node.leader import backfills

MONTHLY = "0 1 1 * *"


@pytest.fixture
async def p():
    async with Cluster.embedded(now="2027-03-01T00:30:00Z") as cluster:
        pipeline = Pipeline(cluster)
        await pipeline.serve()
        yield pipeline


async def follower(p, name, *after, **options):
    job = Job(name=name, handler="step", after=after, retry_policy=ONCE, keep_runs=1, **options)
    await p.client.apply_job(job)


async def shown(p, name, first, last=None):
    grid = await p.client.job_grid(name, day(first), day(last or first), period="day")
    (row,) = (row for row in grid.rows if row.job == f"default/{name}")
    return [cell.state for cell in row.cells]


async def skip(p, names, until):
    for name in names:
        await p.client.pause_job(name, hold=False)
    await p.to(until)
    for name in names:
        await p.client.resume_job(name, skip=True)


async def test_a_repair_runs_the_failed_times_of_an_after_job_whose_runs_are_gone(p):
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    await follower(p, "publish", "load")
    p.broken |= {"load 02 01:00", "load 03 01:00"}
    await p.to("05 12:00")
    p.broken.clear()
    await p.cluster.kill_leader()
    assert await shown(p, "load", 1, 4) == ["succeeded", "failed", "failed", "succeeded"]
    graph = await p.client.job_graph("extract", day(2, 1))
    assert [node.state for node in graph.nodes] == ["succeeded", "failed", "no_run"]

    plan, after = await repaired(p, "default/", day(1))
    assert counts(plan)["load"] == {"retry": 2}
    assert p.of("load") == p.of("publish") == ["02 01:00", "03 01:00"]
    assert after.complete
    assert await shown(p, "publish", 1, 5) == ["succeeded"] * 5


async def test_an_after_job_has_a_result_for_each_of_its_upstream_jobs(p):
    await p.job("a", DAILY)
    await p.job("b", DAILY)
    await follower(p, "load", "a", "b")
    p.broken.add("load 01 01:00")
    await p.to("03 12:00")
    p.broken.clear()
    await p.client.backfill("a", day(1), day(1, 1), again=True)
    await p.to("04 12:00")
    plan, after = await repaired(p, "load", day(1))
    assert counts(plan)["load"] == {"retry": 1}
    assert (p.ran, after.complete) == (["load 01 01:00"], True)


async def test_a_kept_failure_of_an_after_job_does_not_outrank_its_evicted_success(p):
    await p.job("extract", DAILY)
    load = Job(name="load", handler="step", after=["extract"], retry_policy=ONCE, keep_runs=2)
    await p.client.apply_job(load)
    p.broken.add("load 01 01:00")
    await p.to("01 12:00")
    p.broken.clear()
    await p.client.backfill("extract", day(1), day(1, 1), again=True)
    await p.to("04 12:00")
    assert await shown(p, "load", 1) == ["succeeded"]
    plan, _ = await repaired(p, "default/", day(1))
    assert (plan.complete, p.ran) == (True, [])


async def test_dropped_results_of_an_after_job_are_unknown(p, monkeypatch):
    monkeypatch.setattr(retention, "RESULTS_MAX", 2)
    await p.job("extract", DAILY)
    await follower(p, "load", "extract")
    p.broken |= {"load 01 01:00", "load 03 01:00"}
    await p.to("05 12:00")
    p.broken.clear()
    assert await shown(p, "load", 1, 4) == ["unknown", "unknown", "failed", "succeeded"]
    _, after = await repaired(p, "default/", day(1))
    # The list still has the first failure, although its result was dropped.
    assert (p.ran, after.complete) == (["load 01 01:00", "load 03 01:00"], False)
    assert [(step.action, step.to_time.day) for step in after.steps] == [("refuse", 2)]


async def test_times_from_before_a_job_followed_another_are_not_missing(p):
    await p.job("extract", DAILY, keep_runs=1)
    await follower(p, "load")
    await p.to("03 12:00")
    await follower(p, "load", "extract")
    await p.to("06 12:00")
    plan, _ = await repaired(p, "default/", day(1))
    assert (plan.steps, plan.complete) == ((), True)


@pytest.mark.parametrize("keep_runs", [1, 2])
async def test_one_success_settles_a_failure_that_is_older_than_the_ledger(p, keep_runs):
    await p.job("close", MONTHLY, keep_runs=keep_runs)
    p.broken.add("close 01 01:00")
    await p.to("20 00:00")
    p.broken.clear()
    await p.job("close", MONTHLY, keep_runs=keep_runs, description="corrected")
    await p.cluster.advance("2027-04-02T00:00:00Z")
    await p.client.backfill("close", day(1), day(2), again=True)
    await p.cluster.advance("2027-06-02T00:00:00Z")
    assert await shown(p, "close", 1) == ["succeeded"]
    plan, _ = await repaired(p, "close", day(1))
    assert (plan.complete, p.ran) == (True, [])


async def test_a_dropped_success_does_not_bring_back_the_failure_before_it(p, monkeypatch):
    monkeypatch.setattr(retention, "RESULTS_MAX", 1)
    await p.job("a", DAILY)
    p.broken |= {"a 01 01:00", "a 02 01:00"}
    await p.to("02 12:00")
    p.broken.clear()
    await p.client.backfill("a", day(1), day(3), again=True)
    await p.cluster.advance(30)
    assert await shown(p, "a", 1, 2) == ["unknown", "succeeded"]


async def test_a_quarterly_job_finds_its_inputs_although_the_upstream_job_was_edited(p):
    await p.job("weekly", "0 1 * * 1", keep_runs=1)
    await p.job("invoice", "0 6 1 6,9,12 *", "weekly")
    await p.to("02 00:00")
    await p.job("weekly", "0 1 * * 1", keep_runs=1, description="edited")
    await p.cluster.advance("2027-06-20T00:00:00Z")
    assert p.of("invoice") == ["01 06:00"]

    june = datetime(2027, 6, 1, 6, tzinfo=UTC)
    await p.client.backfill("invoice", june, june, again=True)
    await p.cluster.advance(30)
    assert p.of("invoice") == ["01 06:00"] * 2


async def held_pipelines(p, count):
    """Creates pipelines that skipped a day, and whose upstream runs cannot start."""
    for n in range(count):
        await p.job(f"up{n}", DAILY)
        await p.job(f"down{n}", DAILY, f"up{n}")
    await skip(p, [f"{side}{n}" for side in ("up", "down") for n in range(count)], "01 12:00")
    for n in range(count):
        await p.client.pause_job(f"up{n}", hold=True)


async def repair_pipeline(p, n):
    """Begins one repair of both jobs, as release 0.10.0 did."""
    p.ran.clear()
    times = {f"down{n}": [day(1, 1)], f"up{n}": [day(1, 1)]}
    await begin_old_repair(p.cluster, **times)
    await p.cluster.advance(30)


async def test_later_repairs_do_not_strand_earlier_ones(p, monkeypatch):
    monkeypatch.setattr(reruns, "KEPT_PER_NAMESPACE", 1)
    await held_pipelines(p, 3)
    for n in range(3):
        await repair_pipeline(p, n)
    await p.client.cancel_backfill("down1")
    for n in range(3):
        await p.client.resume_job(f"up{n}")
    await p.cluster.advance(30)
    assert sorted(name.split()[0] for name in p.ran) == ["down0", "down2", "up0", "up2"]


async def test_a_repair_is_refused_while_too_many_others_wait(p, monkeypatch):
    monkeypatch.setattr(reruns, "UNFINISHED_PER_NAMESPACE", 2)
    await held_pipelines(p, 3)
    for n in range(2):
        await repaired(p, f"down{n}", day(1))
    with pytest.raises(ApiError, match="default/down0") as refused:
        await p.client.repair_undone("down2", from_time=day(1))
    assert refused.value.reason == "QUOTA_EXCEEDED"
    await p.client.cancel_backfill("down0")
    assert (await p.client.repair_undone("down2", from_time=day(1))).run_count == 1


async def test_a_run_that_is_retried_after_its_repair_was_forgotten_finds_its_input(p, monkeypatch):
    monkeypatch.setattr(reruns, "KEPT_PER_NAMESPACE", 1)
    await held_pipelines(p, 2)
    await repair_pipeline(p, 0)
    await p.client.cancel_backfill("down0")
    await repair_pipeline(p, 1)
    await p.client.resume_job("up0")
    await p.client.retry_runs([f"default/{job}/20270301T010000Z" for job in ("down0", "up0")])
    await p.cluster.advance(30)
    assert p.ran == ["up0 01 01:00", "down0 01 01:00"]


@pytest.mark.parametrize("call", ["repair_undone", "backfill"])
async def test_skipped_times_run_however_often_the_job_was_changed_since(p, monkeypatch, call):
    monkeypatch.setattr(ledger, "SPANS_MAX", 2)
    await p.job("a", "0 * * * *")
    await skip(p, ["a"], "01 12:30")
    for n in range(3):
        await p.job("a", DAILY, description=str(n))
    await getattr(p.client, call)("a", from_time=day(1, 2), to_time=day(1, 4))
    await p.cluster.advance(30)
    assert p.of("a") == ["01 02:00", "01 03:00", "01 04:00"]


async def test_a_slow_backfill_keeps_its_times_in_the_ledger(p):
    await p.job("a", "0 1 1-3 * *", queue="absent")
    await skip(p, ["a"], "03 12:00")
    await p.client.backfill("a", day(1), day(4), max_concurrent_runs=1)
    await p.cluster.advance("2027-04-04T00:00:00Z")

    async def step(ctx):
        pass

    worker = Worker(queues=["absent"])
    worker.add_handler("step", step)
    await p.cluster.serve(worker)
    await p.cluster.advance(30)
    names = [run.name.rpartition("/")[2][:8] for run in await p.cluster.runs("a")]
    assert sorted(names)[:3] == ["20270301", "20270302", "20270303"]


@pytest.mark.parametrize(
    ("most", "states", "listed"),
    [(2, ["out_of_date"] * 2, []), (1, ["unknown", "out_of_date"], [1])],
)
async def test_a_time_stays_out_of_date_until_it_runs(p, monkeypatch, most, states, listed):
    monkeypatch.setattr(reruns, "KEPT_PER_NAMESPACE", 1)
    monkeypatch.setattr(retention, "OUT_OF_DATE_MAX", most, raising=False)
    await p.job("other", DAILY)
    await p.job("ingest", DAILY)
    await p.job("report", DAILY, Need("ingest", if_skipped="ignore"), needs_timeout=timedelta(3))
    await skip(p, ["ingest", "other"], "02 12:00")
    await p.cluster.advance(30)
    await p.client.pause_job("report", hold=True)
    times = [day(1, 1), day(2, 1)]
    await begin_old_repair(p.cluster, ingest=times, report=times, stale=["report"])
    await p.cluster.advance(30)
    await p.client.cancel_backfill("ingest")
    await p.client.resume_job("report")
    await repaired(p, "other", day(1))
    assert await shown(p, "report", 1, 2) == states

    assert [row.from_time.day for row in await p.client.list_undone("report")] == listed
    await follow_the_advice(p, "report")
    assert p.of("report") == ["01 01:00", "02 01:00"]
    assert await shown(p, "report", 2) == ["succeeded"]


async def test_a_step_that_is_always_rejected_is_proposed_ever_more_rarely(p, monkeypatch):
    tries, can_divide, accepted = [], backfill.can_divide, threading.Event()

    def reject_five(*arguments):
        tries.append(asyncio.get_running_loop().time() * 1_000)
        if len(tries) > 5:
            accepted.set()
        return accepted.is_set() and can_divide(*arguments)

    monkeypatch.setattr(backfills, "RETRY_MS", 10)
    monkeypatch.setattr(backfill, "can_divide", reject_five)
    await p.job("a", DAILY)
    await skip(p, ["a"], "01 12:00")
    await p.client.repair_undone("a", from_time=day(1))
    assert await asyncio.to_thread(accepted.wait, 60)
    assert tries[5] - tries[4] > 150
    await p.cluster.advance(1)
    assert p.of("a") == ["01 01:00"]


async def test_a_repaired_time_meets_a_need_although_later_failures_fill_the_results(
    p, monkeypatch
):
    monkeypatch.setattr(retention, "RESULTS_MAX", 1)
    await p.job("ingest", "0 1,2 * * *", keep_runs=1)
    await p.job("report", "0 3 * * *", "ingest")
    await skip(p, ["ingest", "report"], "01 12:00")
    p.broken |= {f"ingest 0{each} 01:00" for each in (2, 3, 4)}
    await p.to("05 12:00")
    await begin_old_repair(p.cluster, ingest=[day(1, 1), day(1, 2)], report=[day(1, 3)])
    await p.to("05 13:00")
    assert await shown(p, "report", 1) == ["succeeded"]


async def test_a_skipped_time_whose_later_success_was_dropped_does_not_run_again(p, monkeypatch):
    monkeypatch.setattr(retention, "RESULTS_MAX", 1)
    await p.job("ingest", DAILY, keep_runs=1)
    await skip(p, ["ingest"], "03 12:00")
    await p.client.backfill("ingest", day(1), day(2, 1), again=True)
    await p.to("04 12:00")
    assert await shown(p, "ingest", 1, 3) == ["unknown", "succeeded", "skipped"]
    plain = await p.client.backfill("ingest", day(1, 1), validate_only=True)
    assert plain.total_count == 1
    assert "no longer known" in plain.notes[0]
    await repaired(p, "ingest", day(1))
    assert p.ran == ["ingest 03 01:00"]
