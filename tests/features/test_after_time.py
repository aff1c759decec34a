"""A run that `after` starts works for the time of its upstream run."""

from datetime import UTC, datetime, timedelta

import pytest

from tocsin import Cron, EventKind, Notify, OccurrenceOutcome, Permanent, Worker
from tocsin.testing import Cluster
from tocsin.workers.http import _values
from tocsin.workers.notify import body_of
from tocsin.workers.shell_environment import attempt_variables

DAILY = Cron("0 1 * * *")


def day(number):
    return datetime(2027, 3, number, 1, tzinfo=UTC)


@pytest.fixture
async def cluster():
    async with Cluster.embedded(now="2027-03-10T00:00:00Z") as cluster:
        cluster.seen, worker = [], Worker()

        @worker.handler("h")
        async def record(ctx, fail=False):
            cluster.seen.append(ctx)
            if fail:
                raise Permanent("no")

        await cluster.serve(worker)
        await cluster.client.apply_job("extract", handler="h", schedules=[DAILY])
        await cluster.client.apply_job("load", handler="h", after=["extract"])
        yield cluster


def seen(cluster, job):
    return [ctx for ctx in cluster.seen if ctx.job == f"default/{job}"]


async def test_a_backfill_gives_each_run_of_the_chain_its_day(cluster):
    client = cluster.client
    await client.apply_job("tidy", handler="h", after=["load"], start_deadline=timedelta(hours=1))
    await client.backfill("extract", day(1), day(3), again=True)
    await cluster.advance("1m")
    for job in ("load", "tidy"):
        times = [(c.nominal_time, c.covers_from, c.covers_to) for c in seen(cluster, job)]
        assert sorted(times) == [(day(n),) * 3 for n in (1, 2, 3)]
        assert sorted(run.nominal_time for run in await cluster.runs(job)) == [
            day(n) for n in (1, 2, 3)
        ]
        assert await client.list_occurrences(job) == []
    ctx = min(seen(cluster, "tidy"), key=lambda ctx: ctx.nominal_time)
    assert ctx.upstream_run.startswith("default/load/after-20270301T010000Z")
    variables = attempt_variables(ctx)
    assert variables["TOCSIN_NOMINAL_TIME"] == _values(ctx)["covers_to"] == "2027-03-01T01:00:00Z"
    assert variables["TOCSIN_UPSTREAM_RUN"] == _values(ctx)["upstream_run"] == ctx.upstream_run
    found = client.list_runs(parent="default/tidy", filter="nominal>=2027-03-03T00:00:00Z")
    assert [run.nominal_time async for run in found] == [day(3)]


async def test_a_covered_period_is_passed_on_and_a_trigger_passes_none(cluster):
    await cluster.client.pause_job("extract", hold=False)
    await cluster.advance(day(12) + timedelta(hours=1))
    await cluster.client.resume_job("extract")
    await cluster.advance("1m")
    await cluster.client.trigger("extract")  # two days on, so the client must use the virtual clock
    await cluster.advance("1m")
    periods = [(c.covers_from, c.covers_to, c.covers_count) for c in seen(cluster, "load")]
    assert periods == [(day(10), day(12), 3), (None, None, 0)]


async def test_an_inherited_time_is_no_occurrence_of_a_job_with_its_own_schedule(cluster):
    client = cluster.client
    await client.apply_job(
        "both", handler="h", schedule=Cron("0 2 * * *"), after=["extract"], queue="idle"
    )
    await cluster.advance("3h")
    runs = await cluster.runs("both")
    assert sorted((run.nominal_time.hour, run.covers_count) for run in runs) == [(1, 1), (2, 1)]
    (kept,) = await client.list_occurrences("both")
    assert (kept.from_time.hour, kept.count, kept.outcome) == (2, 1, OccurrenceOutcome.RUN)


async def test_a_run_that_covers_others_during_a_hold_spans_their_times(cluster, monkeypatch):
    monkeypatch.setattr("tocsin_node.core.rules.pauses.holds.HELD_MAX", 1)
    await cluster.client.pause_job("load", hold=True)
    await cluster.advance(day(12) + timedelta(hours=1))
    (run,) = await cluster.runs("load")
    assert (run.covers_from_time, run.covers_to_time, run.covers_count) == (day(10), day(12), 3)
    assert run.upstream == "default/extract/20270312T010000Z"
    assert run.nominal_time == day(12)


async def test_a_notification_names_the_time(cluster):
    await cluster.client.apply_job("load", handler="h", after=["extract"], args={"fail": True})
    await cluster.client.apply_job(
        "ops", handler="h", notify=Notify(events=[EventKind.DEAD_LETTER])
    )
    await cluster.advance("2h")
    (ctx,) = seen(cluster, "ops")
    assert ctx.event.nominal_time == day(10)
    assert b'"nominal_time": "2027-03-10T01:00:00Z"' in body_of(ctx)
    assert b'"upstream_run": "default/extract/20270310T010000Z"' in body_of(ctx)


async def test_schedules_is_accepted_as_job_spells_it(cluster):
    client = cluster.client
    assert (await client.get_job("extract")).schedules[0].expr == DAILY.expr
    updated = await client.update_job("extract", schedules=[Cron("0 5 * * *")])
    assert [each.expr for each in updated.job.schedules] == ["0 5 * * *"]
    with pytest.raises(TypeError, match="not both"):
        await client.apply_job("x", handler="h", schedule=DAILY, schedules=[DAILY])
