"""A total over 10,000 parts of 16 KiB is right after a failover, a move and a late repair."""

import asyncio
import contextlib
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path

from tests.support import api, shards
from tests.support.async_waiting import until
from tocsin import Job, Permanent, Worker

PARTS = 10_000
PADDING = "x" * (16 * 1024 - 40)
NINE_DAYS_NS = 9 * 86_400 * 10**9
WITHIN_S = 540
SETTINGS = "archive: {enabled: true}\nlimits: {total_outputs: 16MiB}"


@contextlib.asynccontextmanager
async def metering(endpoints, broken):
    worker = Worker(endpoints, slots=100)

    @worker.handler
    async def meter(ctx):
        if ctx.part in broken:
            raise Permanent("no data")
        return {"cents": int(ctx.part), "padding": PADDING}

    serving = asyncio.create_task(worker.serve())
    try:
        yield
    finally:
        worker.drain()
        await serving


@contextlib.asynccontextmanager
async def reading(endpoints):
    program = Path(__file__).with_name("upstream_reader.py")
    process = await asyncio.create_subprocess_exec(sys.executable, program, ",".join(endpoints))
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def first_run(client, job):
    runs = []

    async def has_one():
        runs.extend([run async for run in client.list_runs(job)])
        return bool(runs)

    await until(has_one, f"a run of {job}", within_s=WITHIN_S, every_s=0.2)
    return runs[0]


async def test_a_total_over_10000_parts(tmp_path, monkeypatch):
    # Six nodes and a worker share this thread, so its elections get more time than usual.
    monkeypatch.setattr(api, "until", partial(until, within_s=WITHIN_S))
    monkeypatch.setattr(shards, "until", api.until)
    monkeypatch.setattr(shards, "DEADLINE_S", WITHIN_S)
    options = {"nodes": 3, "more": SETTINGS, "timeout": "[3s, 5s]"}
    async with shards.sharded(tmp_path, **options) as cluster:
        endpoints = list(cluster.config.api_addresses().values())
        await cluster.place("pay", 0)
        async with cluster.client(timeout=60) as client, metering(endpoints, {"7"}):
            await client.apply_job(Job(name="pay/meter", handler="meter", parts=PARTS))
            await client.apply_job(Job(name="pay/total", handler="total", after=["pay/meter"]))
            parent = await client.trigger("pay/meter")
            state = await cluster.state()

            def is_half_done():
                family = state.runs[parent.name].stage.family
                return family is not None and family.succeeded > PARTS // 2

            await until(is_half_done, "half of the parts", within_s=WITHIN_S)
            await cluster.shards[0].stop_node(await cluster.shards[0].leader())
            assert (await parent.wait(WITHIN_S)).state == "FAILED"
            await cluster.start_shard(0)
            move = await client.move_namespaces(["pay"], to=1)
            await client.wait_for_move(move, timeout=WITHIN_S)
        assert parent.name in (await cluster.state(1)).runs

        real_ns = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: real_ns() + NINE_DAYS_NS)
        async with cluster.client(timeout=60) as client:
            clocks = [server.group.replica.clock for server in cluster.servers()]
            await until(lambda: all(clock.awaits_confirmation for clock in clocks), "the jump")
            await client.trust_clock("n1")
            async with metering(endpoints, set()), reading(endpoints):
                await client.repair_undone("pay/")
                follower = await first_run(client, "pay/total")
                (follower,) = await client.wait_for_runs([follower], WITHIN_S)

    assert follower.state == "SUCCEEDED", follower.attempts
    assert follower.create_time - parent.create_time > timedelta(days=9)
    result = follower.result_json
    print(result)
    assert result["cents"] == sum(range(PARTS))
    assert result["peak_kib"] - result["before_kib"] < 32 * 1024  # The parts have 160 MiB.
