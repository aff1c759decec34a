"""One run of N parts against N ordinary runs that are due in one second, on the same cluster.

Exits 1 if there was an election, or a part did not succeed exactly once.

python -m bench.parts [--parts 10000] [--workers 2] [--slots 2000] [--json]
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from typing import Any

from bench import _cluster, _load
from bench._cluster import Cluster
from tocsin import Job, RunState

STORED_PER_S = 1_000


def main() -> None:
    parser = _cluster.parser(__doc__, parts=10_000, workers=2, slots=2_000)
    found = _cluster.run("parts", parser.parse_args(), measure)
    sys.exit(1 if found["elections"] or found["lost"] or found["calls_again"] else 0)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    count = options.parts
    async with cluster.client() as client:
        for _ in range(options.workers):
            cluster.start_worker(options.slots)
        await cluster.until_workers(client, options.workers)
        due_s = int(time.time()) + 2 + count // STORED_PER_S
        await _load.store(client, _load.one_off_jobs(count, due_s))
        await client.apply_job(Job(name="split", handler="noop", parts=count))
        await asyncio.sleep(due_s - 0.5 - time.time())
        before = cluster.cpu_s()
        await cluster.until_drained(client, count, 120)
        ordinary_us = _cluster.used_us(before, cluster.cpu_s(), count)

        _, term = await cluster.leader(client)
        before, began_s = cluster.cpu_s(), time.time()
        parent = await client.trigger("split")
        ended_s = await cluster.until_drained(client, 2 * count, 120)
        child_us = _cluster.used_us(before, cluster.cpu_s(), count)
        ended = await parent.wait()
        calls = [start.run for start in cluster.stop_workers() if "@" in start.run]
        return {
            "drained_s": round(ended_s - began_s, 3),
            "cpu_us_per_child": child_us,
            "cpu_us_per_run": ordinary_us,
            "cpu_ratio": round(child_us / ordinary_us, 2),
            "elections": (await cluster.leader(client))[1] - term,
            "lost": count - len(set(calls)) or int(ended.state is not RunState.SUCCEEDED),
            "calls_again": len(calls) - len(set(calls)),
        }


if __name__ == "__main__":
    main()
