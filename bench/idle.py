"""Many jobs, none due: what the nodes cost, and how much memory a job takes.

Storing jobs leaves snapshots to be written. So CPU is measured twice, one time after the other: the
first, `after_storing_percent`, has those in it, and the second is what idle nodes cost.

python -m bench.idle [--jobs 20000] [--seconds 10] [--json]
"""

import argparse
from typing import Any

from bench import _cluster, _load
from bench._cluster import Cluster
from bench._quiet import cost_per_s


def main() -> None:
    _cluster.run("idle", _cluster.parser(__doc__, jobs=20_000, seconds=10).parse_args(), measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        await cluster.leader(client)
        memory_before = cluster.rss_mb()
        due_s = _load.instant_for(options.jobs, lead_s=_load.NOT_YET_S)
        await _load.store(client, _load.herd_jobs(options.jobs, due_s))
        memory_after = cluster.rss_mb()
        after_storing, idle = [await cost_per_s(cluster, options.seconds) for _ in range(2)]
    grown_mb = min(memory_after[name] - memory_before[name] for name in memory_after)
    return {
        "after_storing_percent": round(sum(c.cpu_ms for c in after_storing.values()) / 10, 2),
        "cpu_percent_of_a_core": round(sum(c.cpu_ms for c in idle.values()) / 10, 2),
        "wake_ups_per_s": round(sum(c.wake_ups for c in idle.values())),
        "bytes_per_job": round(grown_mb * 1e6 / options.jobs),
        "memory_mb": memory_after,
    }


if __name__ == "__main__":
    main()
