"""Runs one workload on three embedded nodes and real workers, and prints its counts as JSON.

Everything runs on one thread in virtual time, so the machine's load changes nothing.
"""

import asyncio
import gc
import json
import logging
import os
import random
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

from bench._workload import Workload
from bench.cost.cluster import Cluster, RaftCluster
from bench.cost.counting import Counts
from tocsin import AsyncClient, Context, Cron, Job, OverlapPolicy, Worker
from tocsin_node.core.model import RunState

DUE = datetime(2027, 1, 1, 2, tzinfo=UTC)
DUE_S = 36  # on the loop's clock; by then, even the slowest pace has had a heartbeat
BEFORE_S = 6  # counted too, so that preparing for a due time is not free
AFTER_S = 4  # in which all runs must have succeeded
TRIGGERS_PER_S = 28
TASK_S = 0.01  # how long a triggered run takes, so that some triggers find their task busy


@dataclass(frozen=True, kw_only=True)
class Shape:
    """Jobs that are due in the same second, or one that is triggered, and their workers."""

    jobs: Sequence[Job]
    workers: Sequence[Sequence[str]]  # the queues of each
    slots: int
    counts_bytecodes: bool = True
    triggers: int = 0


def _slots() -> Shape:
    workload = Workload(frozenset({"teams"}), namespaces=50)
    jobs = list(workload.jobs(600, [int(DUE.timestamp())]))
    return Shape(jobs=jobs, workers=[workload.queue_names()], slots=8)


def _herd() -> Shape:
    workload = Workload(namespaces=200)
    jobs = list(workload.jobs(2_000, [int(DUE.timestamp())]))
    return Shape(jobs=jobs, workers=[workload.queue_names()] * 2, slots=2_000)


def _hour(teams: int, *, counts_bytecodes: bool) -> Shape:
    names = [f"team{number}" for number in range(teams)]
    hourly = Cron("0 * * * *", time_zone="UTC")
    return Shape(
        jobs=[Job(name=f"{n}/job", queue=n, handler="noop", schedules=(hourly,)) for n in names],
        workers=[[name] for name in names],
        slots=8,
        counts_bytecodes=counts_bytecodes,
    )


def _sparse() -> Shape:
    task = Job(name="task", handler="noop", overlap_policy=OverlapPolicy.ALLOW)
    return Shape(jobs=[task], workers=[["default"]], slots=8, triggers=2 * TRIGGERS_PER_S)


SHAPES: dict[str, Callable[[], Shape]] = {
    "slots": _slots,
    "herd": _herd,
    "hour": lambda: _hour(200, counts_bytecodes=True),
    "hour-x4": lambda: _hour(800, counts_bytecodes=False),
    "sparse": _sparse,
}


def main() -> None:
    random.seed(0)
    gc.disable()  # The collector would run finalizers at arbitrary points.
    shape, now_ms = SHAPES[sys.argv[1]](), int(DUE.timestamp() - DUE_S) * 1_000
    with tempfile.TemporaryDirectory(prefix="tocsin-cost-") as folder:
        cluster = RaftCluster(now_ms, Path(folder)) if shape.triggers else Cluster(now_ms)
        with mock.patch("time.monotonic", cluster.loop.time):
            try:
                counts = cluster.loop.run_until_complete(_count(cluster, shape))
            finally:
                logging.disable()  # Each unfinished task would be reported, and bury an error.
    print(json.dumps(counts), flush=True)
    os._exit(0)  # Stopping thousands of workers would only take time.


async def _count(cluster: Cluster, shape: Shape) -> Counts:
    runs = shape.triggers or len(shape.jobs)
    handled = 0

    async def handler(context: Context, number: int = 0, data: str = "") -> None:
        nonlocal handled
        handled += 1
        if shape.triggers:
            await asyncio.sleep(TASK_S)

    await cluster.start_nodes()
    client = AsyncClient(cluster.router())
    await client.apply_jobs(shape.jobs)
    handlers = sorted({job.handler for job in shape.jobs})
    for number, queues in enumerate(shape.workers):
        worker = Worker(queues=queues, slots=shape.slots, worker_id=f"worker{number}")
        for name in handlers:
            worker.add_handler(name, handler)
        cluster.serve(worker)
        await asyncio.sleep(0.001)

    await asyncio.sleep(1 if shape.triggers else DUE_S - BEFORE_S - cluster.loop.time())
    with cluster.counting(runs=runs, bytecodes=shape.counts_bytecodes) as counts:
        if shape.triggers:
            await _trigger(client, shape)
        else:
            await asyncio.sleep(BEFORE_S + AFTER_S)

    states = cluster.run_states()
    if handled != runs or not len(shape.jobs) <= states[RunState.SUCCEEDED] == states.total():
        raise RuntimeError(f"{runs} runs had {handled} calls, and ended as {states}")
    return counts


async def _trigger(client: AsyncClient, shape: Shape) -> None:
    """Triggers a task with random gaps, as web requests do, and lets the last run end."""
    (task,), gaps = shape.jobs, random.Random(1)
    for _ in range(shape.triggers):
        await asyncio.sleep(gaps.expovariate(TRIGGERS_PER_S))
        await client.trigger(task.name)
    await asyncio.sleep(10 * TASK_S)


if __name__ == "__main__":
    main()
