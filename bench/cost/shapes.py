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
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING
from unittest import mock

from bench._worker_layout import HAS_FOLDERS
from bench._workload import Workload
from bench.cost.counting import Counts, counting
from tocsin import AsyncClient, Context, Cron, Job, Worker
from tocsin._transport.channel import Router
from tocsin_node.core.model import RunState
from tocsin_node.embedded.cluster import EmbeddedCluster

if TYPE_CHECKING or HAS_FOLDERS:
    from tocsin.worker._attempts._attempt import Environment
else:
    from tocsin.worker._attempt import Environment

DUE = datetime(2027, 1, 1, 2, tzinfo=UTC)
DUE_S = 36  # on the loop's clock; by then, even the slowest pace has had a heartbeat
BEFORE_S = 6  # counted too, so that preparing for a due time is not free
AFTER_S = 4  # in which all runs must have succeeded


@dataclass(frozen=True, kw_only=True)
class Shape:
    """Jobs that are due in the same second, and the workers that run them."""

    jobs: Sequence[Job]
    workers: Sequence[Sequence[str]]  # the queues of each
    slots: int
    counts_bytecodes: bool = True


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


SHAPES: dict[str, Callable[[], Shape]] = {
    "slots": _slots,
    "herd": _herd,
    "hour": lambda: _hour(200, counts_bytecodes=True),
    "hour-x4": lambda: _hour(800, counts_bytecodes=False),
}


class _Cluster(EmbeddedCluster):
    """An embedded cluster that skips from timer to timer, and never waits in real time."""

    def __init__(self) -> None:
        super().__init__(nodes=3, now_ms=int(DUE.timestamp() - DUE_S) * 1_000, patience_s=0)
        self._sessions: list[asyncio.Task[None]] = []

    def wall_ms(self) -> int:
        return self._base_ms + self.elapsed_ms()

    def _idle(self, timeout: float | None) -> float | None:
        return timeout

    async def start_nodes(self) -> None:
        for node_id in self.addresses:
            self._start_node(node_id)
        await self._elect(self.up[0])

    def router(self) -> Router:
        return Router(self.addresses, dial=self.wire.dial, wall_ms=self.wall_ms)

    def serve(self, worker: Worker) -> None:
        environment = Environment(
            clock=self.loop.time, now=lambda: datetime.fromtimestamp(self.wall_ms() / 1_000, UTC)
        )
        session = worker._open(self.router, environment=environment)
        self._sessions.append(asyncio.create_task(session.run()))

    def success_count(self) -> int:
        runs = self._leader().group.replica.state.runs.values()
        return sum(run.state is RunState.SUCCEEDED for run in runs)


def main() -> None:
    random.seed(0)
    gc.disable()  # The collector would run finalizers at arbitrary points.
    cluster = _Cluster()
    with mock.patch("time.monotonic", cluster.loop.time):
        try:
            counts = cluster.loop.run_until_complete(_count(cluster, SHAPES[sys.argv[1]]()))
        finally:
            logging.disable()  # Each unfinished task would be reported, and bury an error.
    print(json.dumps(counts), flush=True)
    os._exit(0)  # Stopping thousands of workers would only take time.


async def _count(cluster: _Cluster, shape: Shape) -> Counts:
    runs = len(shape.jobs)
    handled = 0

    async def handler(context: Context, number: int = 0, data: str = "") -> None:
        nonlocal handled
        handled += 1

    await cluster.start_nodes()
    await AsyncClient(cluster.router()).apply_jobs(shape.jobs)
    handlers = sorted({job.handler for job in shape.jobs})
    for number, queues in enumerate(shape.workers):
        worker = Worker(queues=queues, slots=shape.slots, worker_id=f"worker{number}")
        for name in handlers:
            worker.add_handler(name, handler)
        cluster.serve(worker)
        await asyncio.sleep(0.001)

    await asyncio.sleep(DUE_S - BEFORE_S - cluster.loop.time())
    with counting(runs=runs, bytecodes=shape.counts_bytecodes) as counts:
        await asyncio.sleep(BEFORE_S + AFTER_S)

    succeeded = cluster.success_count()
    if not handled == succeeded == runs:
        raise RuntimeError(f"{runs} jobs had {handled} calls and {succeeded} successes")
    return counts


if __name__ == "__main__":
    main()
