"""One job every second and nothing else: how late its handler begins, and the leader's CPU.

python -m bench.lone [--seconds 20] [--json]
"""

import argparse
from datetime import timedelta
from typing import Any

from bench import _cluster
from bench._cluster import Cluster, summary
from bench._quiet import cost_per_s
from tocsin import Every, Job


def main() -> None:
    _cluster.run("lone", _cluster.parser(__doc__, seconds=20).parse_args(), measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        leader, _ = await cluster.leader(client)
        cluster.start_worker(8)
        await cluster.until_workers(client, 1)
        every = Every(timedelta(seconds=1))
        await client.create_job(Job(name="lone", handler="noop", schedules=(every,), payload=b"{}"))
        cost = (await cost_per_s(cluster, options.seconds))[leader]
        starts = cluster.stop_workers()
    return {
        "runs": len(starts),
        "start_lateness_ms": summary((start.lateness_ms for start in starts), digits=2),
        "leader_ms_per_run": round(cost.cpu_ms, 1),  # with a second of housekeeping
        "leader_wake_ups_per_run": round(cost.wake_ups),
        "early": sum(start.start_time_s < start.due_time_s for start in starts),
    }


if __name__ == "__main__":
    main()
