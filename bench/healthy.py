"""What watching healthy jobs costs, in their herd and idle afterwards, against another version.

Both clusters have a subscription to `blocked`, and export metrics with `metrics.jobs` on, so the
other version must be 0.8.0 or later. The two run at the same time,
because the machine's speed drifts.

    python -m bench.healthy --against COMMIT [--jobs 100000] [--pairs 3] [--seconds 60] [--json]
"""

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import time
from typing import Any
from unittest import mock

from bench import _cluster, _load
from bench._cluster import Cluster
from bench._quiet import cost_per_s
from bench.fleet.company import source_of
from tocsin import EventKind, Job, Notify

SETTINGS = "metrics: {jobs: true}\n"
SLOTS = 2_000
SETTLE_S = 15  # for the snapshots that follow a herd
STORED_PER_S = 1_000  # the slowest rate at which the jobs are stored before they are due
PATIENCE_S = 600


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--against", required=True, help="a commit or a checkout")
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=60, help="of the idle phase")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if min(options.jobs, options.pairs, options.seconds) < 1:
        parser.error("counts must be at least 1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    found: dict[str, Any] = {"bench": "healthy", "against": options.against, "jobs": options.jobs}
    found |= _cluster.surroundings()
    pairs = [asyncio.run(_pair(options)) for _ in range(options.pairs)]
    for name in pairs[0][0]:
        found[name] = [(round(this[name], 1), round(other[name], 1)) for this, other in pairs]
    for name in "herd_cpu_s", "idle_percent_of_a_core":
        ratios = [this[name] / other[name] for this, other in pairs]
        found[f"{name}_ratio"] = _cluster.spread(ratios)
    _cluster.report(found, as_json=options.json)


async def _pair(options: argparse.Namespace) -> list[dict[str, float]]:
    with contextlib.ExitStack() as stack:
        clusters = []
        for version in "", options.against:
            with mock.patch.dict(os.environ, source_of(version)):
                cluster = stack.enter_context(_cluster.running(3, SETTINGS, metrics=True))
                cluster.start_worker(SLOTS)
            clusters.append(cluster)
        for cluster in clusters:
            async with cluster.client() as client:
                await cluster.until_workers(client, 1)
        due_s = int(time.time()) + 10 + options.jobs // STORED_PER_S
        together = asyncio.Barrier(2)
        sides = [_measure(cluster, options, due_s, together) for cluster in clusters]
        return await asyncio.gather(*sides)


async def _measure(
    cluster: Cluster, options: argparse.Namespace, due_s: int, together: asyncio.Barrier
) -> dict[str, float]:
    async with cluster.client() as client:
        notify = Notify(events=[EventKind.BLOCKED])
        await client.create_job(Job(name="herd/alerts", handler="noop", notify=notify))
        await _load.store(client, _load.herd_jobs(options.jobs, due_s))
        await cluster.until_archived(client, PATIENCE_S)
        if time.time() > due_s - 1:
            raise RuntimeError(f"storing {options.jobs} jobs took too long; they are due already")
        _, first_term = await cluster.leader(client)
        await asyncio.sleep(due_s - 0.5 - time.time())

        before_s = sum(cluster.cpu_s().values())
        await cluster.until_drained(client, options.jobs, PATIENCE_S)
        await cluster.until_archived(client, PATIENCE_S)
        await together.wait()
        await asyncio.sleep(SETTLE_S)
        herd_cpu_s = sum(cluster.cpu_s().values()) - before_s

        idle = await cost_per_s(cluster, options.seconds)
        _, last_term = await cluster.leader(client)
    return {
        "herd_cpu_s": herd_cpu_s,
        "idle_percent_of_a_core": sum(each.cpu_ms for each in idle.values()) / 10,
        "elections": last_term - first_term,
    }


if __name__ == "__main__":
    main()
