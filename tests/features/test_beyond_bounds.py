"""Passing an internal bound does not change which handlers are called."""

from collections import Counter
from unittest import mock

import pytest

from tests.support.old_repairs import begin_old_repair
from tocsin import Calendar, Need, RunState, Worker
from tocsin.testing import Cluster
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import repairs
from tocsin_node.core.store import ledger
from tocsin_node.leader.held_retries import HeldRetries

RETRY_COUNT = 5


@pytest.fixture
async def cluster():
    async with Cluster.embedded(nodes=3, now="2027-03-01T00:00:30Z") as cluster:
        yield cluster


@pytest.fixture
async def attempts(cluster, monkeypatch):
    """Holds the job `send` with many retries. Lists the attempt of each later handler call."""
    monkeypatch.setattr(holds, "HELD_MAX", 2)
    calls, worker = [], Worker()

    @worker.handler
    async def send(ctx, fixed=False):
        assert fixed or ctx.attempt > 1
        calls.append(ctx.attempt)

    await cluster.serve(worker)
    await cluster.client.apply_job("send", handler="send", overlap="allow", retry_initial="5m")
    await cluster.client.trigger_many(["send"] * RETRY_COUNT)
    await cluster.advance(5)
    await cluster.client.pause_job("send", hold=True)
    return calls


@pytest.mark.parametrize("overlap", ["queue_one", "per_key"])
@pytest.mark.parametrize("do_runs_follow", [True, False])
async def test_a_trigger_passes_any_number_of_held_retries(
    cluster, attempts, request, overlap, do_runs_follow
):
    if not do_runs_follow:
        request.getfixturevalue("runs_keep_definitions")
    await cluster.client.apply_job("send", handler="send", overlap=overlap, args={"fixed": True})
    await cluster.client.trigger("send", ignore_pause=True)
    await cluster.advance(5)
    assert attempts == [1]

    await cluster.client.resume_job("send")
    await cluster.advance(5)
    assert attempts == [1], "the retries keep their backoff"
    await cluster.advance("10m")
    assert attempts == [1] + [2] * RETRY_COUNT


@pytest.mark.usefixtures("runs_keep_definitions")
async def test_a_new_leader_finds_a_trigger_behind_held_retries(cluster, attempts, monkeypatch):
    await cluster.client.apply_job("send", handler="send", overlap="skip", args={"fixed": True})
    with monkeypatch.context() as patch:
        patch.setattr(HeldRetries, "_make_way", mock.AsyncMock())
        await cluster.client.trigger("send", ignore_pause=True)
        await cluster.advance(5)
        assert attempts == []
    await cluster.kill_leader()
    await cluster.advance(5)
    assert attempts == [1]


async def test_held_retries_that_block_nothing_keep_their_state(cluster, attempts):
    await cluster.client.apply_job("send", handler="send", overlap="allow", args={"fixed": True})
    await cluster.client.trigger("send", ignore_pause=True)
    await cluster.advance(5)
    states = Counter(run.state for run in await cluster.runs("send"))
    assert states == {RunState.RETRY_WAIT: RETRY_COUNT, RunState.SUCCEEDED: 1}


@pytest.mark.parametrize("request_", ["stored repair", "retry"])
async def test_a_covered_time_runs_once_although_the_ledger_drops_it(
    cluster, monkeypatch, request_
):
    monkeypatch.setattr(ledger, "RANGES_MAX", 10)
    monkeypatch.setattr(repairs, "AT_ONCE", 1)
    client, worker, began = cluster.client, Worker(), cluster.now
    loaded, reported = Counter(), []
    is_broken = True

    @worker.handler
    async def load(ctx):
        assert not is_broken
        loaded.update(range(ctx.covers_from.minute, ctx.covers_to.minute + 1, 2))

    @worker.handler
    async def report(ctx):
        reported.append(ctx.nominal_time.minute)

    # With this calendar, each minute adds a range to the ledger.
    await client.create_calendar(Calendar(name="odd", crons=["1-59/2 * * * *"]))
    await client.apply_job(
        "load", handler="load", cron="* * * * *", exclude=["odd"], max_attempts=1
    )
    await client.apply_job("report", handler="report", cron="6 * * * *", needs=[Need("load")])
    await cluster.advance("6m")  # Without a worker, one run covers minutes 2, 4 and 6.
    await cluster.serve(worker)
    await cluster.advance(1)
    (covering,) = await cluster.runs("load")
    if request_ == "retry":  # Each time first gets a failure of its own.
        await client.backfill("load", began, again=True)
        await cluster.advance(5)
    is_broken = False
    await client.pause_queue("default")
    ended = cluster.now
    if request_ == "retry":
        await client.retry_runs([covering.name])
    else:
        await begin_old_repair(
            cluster, load=[began.replace(minute=each, second=0) for each in (2, 4, 6)]
        )
    await cluster.advance("12m")
    await client.resume_queue("default")
    await cluster.advance(10)

    assert loaded == dict.fromkeys(range(2, 19, 2), 1)
    assert reported == [6]
    plan = await client.repair_undone("load", from_time=began, to_time=ended, validate_only=True)
    assert plan.complete
