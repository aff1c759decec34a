"""Results of evicted runs, as the audit, the explanation and the timeline show them."""

import asyncio
import contextlib
import json
from datetime import UTC, datetime
from unittest import mock

import pytest
from click.testing import CliRunner

from tests.service.test_overview import ask
from tocsin import Cron, Job, Permanent, RunState, Worker
from tocsin.cli import cli as main
from tocsin.cli._options import Settings
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin.v1 import run_pb2


def minute(number):
    return datetime(2027, 1, 1, 0, number, tzinfo=UTC)


async def cli(cluster, *arguments):
    def invoke():
        with mock.patch.object(Settings, "client", side_effect=cluster.sync_client):
            return CliRunner().invoke(main, arguments, catch_exceptions=False)

    return await asyncio.to_thread(invoke)


@contextlib.asynccontextmanager
async def minutely(nodes=1):
    """Handler `h` fails at the nominal times in `cluster.failing`."""
    async with Cluster.embedded(nodes, now="2027-01-01T00:00:10Z") as cluster:
        worker, cluster.failing = Worker(), set()

        @worker.handler("h")
        async def handle(ctx):
            if ctx.nominal_time in cluster.failing:
                raise Permanent("no")

        await cluster.serve(worker)
        yield cluster


async def create(cluster, name, **fields):
    job = Job(name=name, handler="h", schedules=[Cron("* * * * *")], **fields)
    await cluster.client.apply_job(job)


@pytest.fixture
async def evicted():
    """Of five minutes, the second failed, and only the fifth still has its run."""
    async with minutely() as cluster:
        cluster.failing.add(minute(2))
        await create(cluster, "a/j", keep_runs=1)
        await cluster.advance("5m")
        assert [run.nominal_time for run in await cluster.runs("a/j")] == [minute(5)]
        yield cluster


async def test_the_api_has_the_results_of_evicted_runs(evicted):
    (audit,) = await evicted.client.audit_jobs("a/j")
    assert (audit.succeeded_count, audit.failed_count, audit.unknown_result_count) == (4, 1, 0)
    assert [(each.time, each.result) for each in audit.unsuccessful] == [(minute(2), "FAILED")]
    stories = [(await evicted.client.explain("a/j", minute(at)))[0] for at in (1, 2, 5, 6)]
    assert [(story.result, story.run_evicted) for story in stories] == [
        (RunState.SUCCEEDED, True),
        (RunState.FAILED, True),
        (RunState.SUCCEEDED, False),
        (None, False),
    ]
    timeline = await ask(evicted, "GetTimeline", name="a/j")
    ok, failed = run_pb2.RUN_STATE_SUCCEEDED, run_pb2.RUN_STATE_FAILED
    assert [entry.result for entry in timeline.entries] == [ok, ok, ok, failed, ok]


async def test_a_backfill_again_repairs_an_evicted_failure(evicted):
    evicted.failing.clear()
    await evicted.client.backfill("a/j", minute(2), minute(2), again=True)
    await evicted.advance("2m")
    (audit,) = await evicted.client.audit_jobs("a/j")
    assert (audit.succeeded_count, audit.failed_count, audit.fault_count) == (7, 0, 0)


async def test_the_commands_show_the_results_of_evicted_runs(evicted):
    audit = await cli(evicted, "job", "audit", "a/j")
    header, row, failure = audit.stdout.splitlines()
    assert header.split()[-3:] == ["SUCCEEDED", "FAILED", "CANCELLED"]
    assert (audit.exit_code, row.split()[-3:]) == (0, ["4", "1", "0"])
    assert failure == "2027-01-01 00:02:00Z: FAILED"
    by_run = await cli(evicted, "job", "explain", "a/j/20270101T000200Z")
    assert "the ledger keeps its result: FAILED" in by_run.stdout
    as_json = await cli(evicted, "job", "explain", "a/j", "2027-01-01T00:02:00Z", "-o", "json")
    assert json.loads(as_json.stdout)[0]["result"] == "RUN_STATE_FAILED"


@pytest.mark.parametrize("keep_runs", [-1, 10_001])
async def test_keep_runs_is_bounded(keep_runs):
    async with minutely() as cluster:
        with pytest.raises(InvalidArgument, match=r"keep_runs.*1 to 10000"):
            await create(cluster, "a/j", keep_runs=keep_runs)
