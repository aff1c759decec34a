"""Whether node memory levels off while runs return 16 KB each, under the default byte limits.

Prints each node's memory after every round. Every run stays in the history.

    python -m bench.outputs [--jobs 3000] [--rounds 12] [--json]
"""

import argparse
import asyncio
import os
import sys
from typing import Any

from bench import _cluster, _load
from bench._cluster import Cluster
from tocsin import Context, Job, Worker


def main() -> None:
    options = _cluster.parser(__doc__, jobs=3_000, rounds=12).parse_args()
    _cluster.run("outputs", options, measure, f"limits: {{runs_per_job: {options.rounds}}}\n")


async def talk(context: Context) -> str:
    return os.urandom(8_000).hex()


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    names = [f"outputs/job-{number}" for number in range(options.jobs)]
    memory: dict[str, list[int]] = {node: [] for node in cluster.scratch.node_ids}
    worker = Worker(str(cluster.scratch.config), slots=100, credentials=cluster.scratch.credentials)
    worker.add_handler("talk", talk)
    stop = asyncio.Event()
    async with cluster.client() as client:
        await cluster.leader(client)
        serving = asyncio.create_task(worker.serve(stop))
        await _load.store(client, [Job(name=name, handler="talk") for name in names])
        for _ in range(options.rounds):
            await client.trigger_many(names)
            while (await client.cluster_status()).active_run_count:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            for node, sizes in memory.items():
                sizes.append(round(cluster.rss_mb()[node]))
            print("memory, MB:", *(sizes[-1] for sizes in memory.values()), file=sys.stderr)
        stop.set()
        await serving
    return {"runs": options.jobs * options.rounds, "memory_mb": memory}


if __name__ == "__main__":
    main()
