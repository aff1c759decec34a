"""Many jobs that need one upstream job: how soon they all start, and whether the leader stays.

python -m bench.needs [--jobs 5000] [--json]
"""

import argparse
import asyncio
import time
from datetime import UTC, datetime
from typing import Any

from bench import _cluster
from bench._cluster import Cluster
from tocsin import At, Job


def main() -> None:
    _cluster.run("needs", _cluster.parser(__doc__, jobs=5_000).parse_args(), measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        before = await cluster.leader(client)
        # Past times run at once, so all runs wait before the first worker starts.
        when = (At(datetime.fromtimestamp(int(time.time()) - 1, UTC)),)
        await client.create_job(Job(name="first", handler="noop", schedules=when, payload=b"{}"))
        jobs = (
            Job(name=f"j{number}", handler="noop", schedules=when, payload=b"{}", needs=["first"])
            for number in range(options.jobs)
        )
        await client.apply_jobs(jobs, check=True)
        await asyncio.sleep(1)
        cpu_before = cluster.cpu_s()
        cluster.start_worker(2_000)
        await cluster.until_drained(client, options.jobs + 1, 60 + options.jobs / 500)
        cpu_after = cluster.cpu_s()
        times = [start.start_time_s for start in cluster.stop_workers()]
        after = await cluster.leader(client)
    nodes = {name: cpu_after[name] for name in cpu_before}
    return {
        "runs": len(times),
        "last_start_after_upstream_s": round(max(times) - min(times), 2),
        "node_cpu_us_per_run": _cluster.used_us(cpu_before, nodes, options.jobs),
        "elections": after[1] - before[1],
    }


if __name__ == "__main__":
    main()
