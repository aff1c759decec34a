"""One run of N parts against N ordinary runs that are due in one second, on the same cluster.

Then runs of N listed parts against runs of N fixed ones, whose CPU ratio should be at most 1.15.
Exits 1 if there was an election, or a part did not succeed exactly once.

python -m bench.parts [--parts 10000] [--workers 2] [--slots 2000] [--json]
"""

import argparse
import asyncio
import sys
import time
from statistics import mean
from typing import Any

from bench import _cluster, _load
from bench._cluster import Cluster
from tocsin import Job, RunState

STORED_PER_S = 1_000
# Each kind gets the same average place, because history grows with every run.
TURNS = ("listed", "split", "split", "listed") * 2


def main() -> None:
    parser = _cluster.parser(__doc__, parts=10_000, workers=2, slots=2_000)
    found = _cluster.run("parts", parser.parse_args(), measure)
    sys.exit(1 if found["elections"] or found["lost"] or found["calls_again"] else 0)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    count = options.parts
    async with cluster.client() as client:
        for _ in range(options.workers):
            cluster.start_worker(options.slots, listed_count=count)
        await cluster.until_workers(client, options.workers)
        due_s = int(time.time()) + 2 + count // STORED_PER_S
        await _load.store(client, _load.one_off_jobs(count, due_s))
        await client.apply_job(Job(name="split", handler="noop", parts=count))
        await client.apply_job(Job(name="listed", handler="listed", parts=["_list"]))
        await asyncio.sleep(due_s - 0.5 - time.time())
        before = cluster.cpu_s()
        await cluster.until_drained(client, count, 120)
        ordinary_us = _cluster.used_us(before, cluster.cpu_s(), count)

        _, term = await cluster.leader(client)
        before, began_s = cluster.cpu_s(), time.time()
        parent = await client.trigger("split")
        ended_s = await cluster.until_drained(client, 2 * count, 120)
        child_us = _cluster.used_us(before, cluster.cpu_s(), count)
        parents = [await parent.wait()]

        used_us: dict[str, list[float]] = {"listed": [], "split": []}
        for job in TURNS:
            before = cluster.cpu_s()
            parent = await client.trigger(job)
            await cluster.until_drained(client, (len(parents) + 2) * count, 120)
            used_us[job].append(_cluster.used_us(before, cluster.cpu_s(), count))
            parents.append(await parent.wait())
        unsuccessful = sum(run.state is not RunState.SUCCEEDED for run in parents)
        calls = [start.run for start in cluster.stop_workers() if "@" in start.run]
        return {
            "drained_s": round(ended_s - began_s, 3),
            "cpu_us_per_child": child_us,
            "cpu_us_per_run": ordinary_us,
            "cpu_ratio": round(child_us / ordinary_us, 2),
            "cpu_us_per_listed_child": round(mean(used_us["listed"])),
            "listed_cpu_ratio": round(mean(used_us["listed"]) / mean(used_us["split"]), 2),
            "elections": (await cluster.leader(client))[1] - term,
            "lost": len(parents) * count - len(set(calls)) or unsuccessful,
            "calls_again": len(calls) - len(set(calls)),
        }


if __name__ == "__main__":
    main()
