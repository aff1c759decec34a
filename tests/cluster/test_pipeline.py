"""A diamond of jobs, backfilled and repaired on real processes while leaders are killed."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta

from tocsin import Cron, Job, RetryPolicy
from tocsin.types import OverlapPolicy

DAYS, FIRST = 30, datetime(2026, 1, 1, tzinfo=UTC)
BROKEN = FIRST + timedelta(days=11, hours=14)
NEEDS = {"ingest": [], "left": ["ingest"], "right": ["ingest"], "report": ["left", "right"]}
WORKER = """
import os, sys, tocsin
worker = tocsin.Worker({config!r}, slots=50)

@worker.handler
async def step(ctx):
    time = ctx.nominal_time.timestamp()
    if ctx.job == "default/ingest" and time == {broken} and not os.path.exists({fixed!r}):
        raise tocsin.Permanent("broken")
    with open({seen!r}, "a") as file:
        print(ctx.job.partition("/")[2], int(time), ctx.run, file=file)

worker.run()
"""


async def test_one_retry_completes_a_backfilled_diamond(three, tmp_path):
    scratch, seen, fixed = three.scratch, tmp_path / "seen", tmp_path / "fixed"
    seen.touch()
    paths = {"seen": str(seen), "fixed": str(fixed), "config": str(scratch.config)}
    scratch.start("worker", ["-c", WORKER.format(broken=BROKEN.timestamp(), **paths)])
    last = FIRST + timedelta(days=DAYS)

    def lines():
        return [line.split() for line in seen.read_text().splitlines(True) if line.endswith("\n")]

    def counts():
        return Counter(job for job, _ in {(job, time) for job, time, _ in lines()})

    async def until(what, condition):
        await three.until(what, lambda: asyncio.sleep(0, condition()))

    async with three.client() as client:
        await three.leader(client)
        for name, needs in NEEDS.items():
            job = Job(
                name=name,
                handler="step",
                # The schedules have ended, so the test is the same at any time of day.
                schedules=[Cron("0 0 * * *" if needs else "0 * * * *", end_time=last)],
                needs=needs,
                overlap_policy=OverlapPolicy.ALLOW,
                retry_policy=RetryPolicy(max_attempts=20, initial_backoff=timedelta(seconds=0.1)),
                keep_runs=5,
            )
            await client.apply_job(job)
        start = FIRST + timedelta(hours=1)
        await client.backfill("ingest", start, again=True, downstream=True, request_id="b")
        for count in (100, 400):
            await until(f"{count} runs", lambda count=count: counts()["ingest"] >= count)
            scratch.kill(leader := await three.leader(client))
            scratch.start_node(leader)

        async def only_the_broken_day_is_left():
            found = await client.get_backfill("ingest")
            return bool(found.end_time) and (found.unfinished_count, found.failed_count) == (3, 1)

        await three.until("only the broken day is left", only_the_broken_day_is_left)
        assert counts() == {"ingest": 24 * DAYS - 1} | dict.fromkeys(list(NEEDS)[1:], DAYS - 1)
        fixed.touch()
        (result,) = await client.retry_runs([f"default/ingest/{BROKEN:%Y%m%dT%H%M%SZ}~b"])
        assert result.ok
        await until("the last report", lambda: counts()["report"] == DAYS)

    done = set()
    for job, text, run in lines():
        time = int(text)
        assert run == f"default/{job}/{datetime.fromtimestamp(time, UTC):%Y%m%dT%H%M%SZ}~b"
        for upstream in NEEDS[job]:
            hours = range(24 if upstream == "ingest" else 1)
            assert {(upstream, time - 3_600 * hour) for hour in hours} <= done, run
        done.add((job, time))
    assert len(done) == DAYS * (24 + 3)
