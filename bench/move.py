"""A namespace moves between two shards: how late its runs and other runs start.

The delay is compared with a failover after the leader's node is frozen. The exit code is 1 if a run
was lost or started early. bench/README.md describes the fields.

    python -m bench.move [--jobs 1000] [--rounds 5] [--json]
"""

import argparse
import asyncio
import dataclasses
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from statistics import median
from typing import Any, NamedTuple

from bench import _cluster, _load, _shards
from bench._cluster import Cluster, Start, summary
from tocsin import AsyncClient, Every, Job, OverlapPolicy
from tocsin.shards import MoveState

FAULTS = ("lost", "early")
MOVED = "moved"
OTHERS = ("other0", "other1")  # by shard
OTHER_JOBS = 50  # each runs once a second
MOVED_RUNS_PER_S = 100
FROZEN_MIN_S = 2.0


class Period(NamedTuple):
    from_s: float
    to_s: float


def main() -> None:
    parser = _cluster.parser(__doc__, jobs=1_000, rounds=5)
    parser.add_argument("--settle-s", type=float, default=4, help="between moves and freezes")
    options = parser.parse_args()
    if min(options.jobs, options.rounds) < 1 or options.nodes < 3:
        parser.error("--jobs and --rounds must be at least 1, and --nodes at least 3")
    found = _cluster.run("move", options, measure)
    sys.exit(any(found[fault] for fault in FAULTS))


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    period_s = -(-options.jobs // MOVED_RUNS_PER_S)
    moves: list[Period] = []
    rests: list[Period] = []  # one after each move, of the same length
    freezes: list[Period] = []  # just before and just after the signals
    async with cluster.client() as client:
        await _shards.grow_to(cluster, client, 2)
        cluster.start_worker(500)
        await cluster.until_workers(client, 1)
        for namespace in OTHERS:
            await _load.store(client, _jobs(namespace, OTHER_JOBS, 1))
        await _load.store(client, _jobs(MOVED, options.jobs, period_s))
        for namespace, shard in (MOVED, 0), (OTHERS[0], 0), (OTHERS[1], 1):
            await _move(client, namespace, shard)
        await asyncio.sleep(max(period_s, options.settle_s))  # every job gets some history
        for number in range(options.rounds):
            moves.append(move := await _move(client, MOVED, 1 - number % 2))
            await asyncio.sleep(options.settle_s)
            rest_s = time.time()
            await asyncio.sleep(move.to_s - move.from_s)
            rests.append(Period(rest_s, time.time()))
        for _ in range(options.rounds):
            await asyncio.sleep(options.settle_s)
            freezes.append(await _fail_over(cluster, client))
        starts: defaultdict[str, list[Start]] = defaultdict(list)
        for start in cluster.stop_workers():
            starts[start.run.partition("/")[0]].append(start)
        lost = sum(audit.fault_count for audit in await client.audit_jobs(MOVED))
    lost += _missing(starts[MOVED], period_s, freezes[0].from_s, options.jobs)
    delays_ms = [round(max(_lateness_ms(starts[MOVED], each), default=0)) for each in moves]
    failovers_ms = [round(_next_start_ms(starts[OTHERS[0]], each)) for each in freezes]
    return {
        "move_ms": [round((each.to_s - each.from_s) * 1_000) for each in moves],
        "delay_ms": delays_ms,
        "failover_ms": failovers_ms,
        "delay_to_failover": round(median(delays_ms) / median(failovers_ms), 2),
        "source": _others(starts, moves, rests, first_shard=0),
        "target": _others(starts, moves, rests, first_shard=1),
        "lost": lost,
        "early": sum(start.lateness_ms < 0 for each in starts.values() for start in each),
    }


def _jobs(namespace: str, count: int, period_s: int) -> list[Job]:
    period = timedelta(seconds=period_s)
    first = datetime.fromtimestamp((time.time() // period_s + 1) * period_s, UTC)
    return [
        dataclasses.replace(
            job,
            name=f"{namespace}/{job.name}",
            schedules=(Every(period, start_time=first),),
            jitter=period,
            overlap_policy=OverlapPolicy.QUEUE_ALL,  # so that a delay skips no occurrence
        )
        for job in _load.every_second(count)
    ]


async def _move(client: AsyncClient, namespace: str, shard: int) -> Period:
    from_s = time.time()
    move = await client.move_namespaces([namespace], to=shard)
    move = await client.wait_for_move(move, timeout=_cluster.PATIENCE_S)
    if move.state is not MoveState.DONE:
        raise RuntimeError(f"the move of {namespace} failed: {move.detail}")
    return Period(from_s, time.time())


async def _fail_over(cluster: Cluster, client: AsyncClient) -> Period:
    """Freezes the node that leads home, until home has run a job without it."""
    node = (await client.list_shards())[0].leader_id
    groups = [pid for name, pid in cluster.pids().items() if name.partition("/")[0] == node]
    from_s = time.time()
    try:
        for group in groups:
            os.killpg(group, signal.SIGSTOP)
        to_s = time.time()
        await asyncio.sleep(FROZEN_MIN_S)  # so that the calls below do not add to a usual failover

        async def has_run() -> bool:
            async for run in client.list_runs(OTHERS[0], "state=SUCCEEDED"):
                return run.due_time is not None and run.due_time.timestamp() > to_s
            return False

        await _cluster.until("a run after the freeze", has_run)
    finally:
        for group in groups:
            os.killpg(group, signal.SIGCONT)
    await _shards.until_whole(cluster, client)
    return Period(from_s, to_s)


def _missing(starts: Sequence[Start], period_s: int, until_s: float, jobs: int) -> int:
    """Occurrences that never started, from each job's first start until a time."""
    numbers: defaultdict[str, set[int]] = defaultdict(set)
    for start in starts:
        numbers[start.run.rpartition("/")[0]].add(int(start.due_time_s // period_s))
    end = int(until_s // period_s)
    gaps = sum(len(set(range(min(seen), end)) - seen) for seen in numbers.values())
    return gaps + jobs - len(numbers)


def _lateness_ms(starts: Sequence[Start], period: Period) -> list[float]:
    """Of the runs that were due or waiting in the period."""
    return [
        start.lateness_ms
        for start in starts
        if start.due_time_s <= period.to_s and start.start_time_s >= period.from_s
    ]


def _next_start_ms(starts: Sequence[Start], freeze: Period) -> float:
    return (
        min(s.start_time_s for s in starts if s.due_time_s > freeze.to_s) - freeze.from_s
    ) * 1_000


def _others(
    starts: dict[str, list[Start]],
    moves: Sequence[Period],
    rests: Sequence[Period],
    first_shard: int,
) -> dict[str, Any]:
    """The lateness on one side of the moves, whose direction alternates."""
    during: list[list[float]] = []
    without: list[list[float]] = []
    for number, (move, rest) in enumerate(zip(moves, rests, strict=True)):
        own = starts[OTHERS[(first_shard + number) % 2]]
        during.append(_lateness_ms(own, move))
        without.append(_lateness_ms(own, rest))
    return {
        name: summary(ms for each in rounds for ms in each)
        | {"each_max": [round(max(each, default=0)) for each in rounds]}
        for name, rounds in (("during_ms", during), ("without_ms", without))
    }


if __name__ == "__main__":
    main()
