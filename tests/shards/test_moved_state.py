"""A namespace that is installed and purged in many small steps, between real shards."""

import asyncio
import logging
from datetime import UTC, datetime, timedelta

from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Calendar, Cron, Job, RunState, Worker
from tocsin.shards import MoveState
from tocsin_node.core.transfer import exporting, installing, purging


async def answers(client):
    jobs = [job async for job in client.list_jobs("a")]
    runs = [run async for run in client.list_runs("a")]
    return (
        [(job.name, job.uid, job.etag, job.next_fire_time, job.held, job.last_run) for job in jobs],
        sorted((run.name, run.state, run.create_time) for run in runs),
        [(each.name, each.etag, each.job_count) async for each in client.list_calendars("a")],
    )


async def test_the_target_serves_and_continues_all_that_it_has_installed(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(exporting, "UNIT_ROWS", 2)
    monkeypatch.setattr(installing, "STEP_ROWS", 4)
    monkeypatch.setattr(purging, "STEP_RECORDS", 4)

    async def handler(context):
        pass

    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await cluster.place("a", 0)
        await cluster.place("stays", 0)
        await client.create_calendar(Calendar(name="a/off", crons=["0 0 1 1 *"]))
        yearly = [Cron("0 0 2 1 *", time_zone="Europe/Berlin")]
        for job in (
            Job(name="stays/job", handler="h"),
            Job(name="a/yearly", handler="h", schedules=yearly, exclusions=["a/off"]),
            Job(name="a/parts", handler="h", parts=3),
            Job(name="a/next", handler="h", after=["a/parts"]),
            Job(name="a/held", handler="h"),
        ):
            await client.create_job(job)
        source, target = await cluster.state(0), await cluster.state(1)
        old = await client.trigger("stays/job")
        runs = [await client.trigger(name) for name in ("a/yearly", "a/parts", "a/held")]
        await client.cancel_runs([(await client.trigger("a/yearly")).name])
        await client.pause_job("a/held", hold=True, until=datetime.now(UTC) + timedelta(hours=1))
        await until(lambda: len(source.families.children.get(runs[1].name, ())) == 3)
        before = await answers(client)
        for shard in 1, 0, 1:
            move = await client.wait_for_move(await client.move_namespaces(["a"], to=shard))
            assert move.state is MoveState.DONE, move.detail
            assert await answers(client) == before
        assert (list(source.jobs), list(source.runs)) == (["stays/job"], [old.name])
        assert list(target.zones) == ["Europe/Berlin"]
        await client.resume_job("a/held")
        worker = Worker([cluster.stubs().address], queues=["default"])
        worker.add_handler("h", handler)
        serving = asyncio.create_task(worker.serve())
        try:
            for run in runs:
                assert (await run.wait(30)).state is RunState.SUCCEEDED
            await until(lambda: target.runs_by_job.get("a/next", ()))
        finally:
            worker.drain()
            await serving
    assert not [each.message for each in caplog.records if each.levelno >= logging.ERROR]
