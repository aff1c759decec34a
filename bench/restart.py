"""A whole cluster with many jobs is killed and started again: how long until it serves.

python -m bench.restart [--jobs 20000] [--json]
"""

import argparse
import time
from typing import Any

from bench import _cluster, _load
from bench._cluster import Cluster, used_s

LOOK_S = 0.02
SERVES = " serves as leader of term "  # what a node logs


def main() -> None:
    _cluster.run("restart", _cluster.parser(__doc__, jobs=20_000).parse_args(), measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        await cluster.leader(client)
        due_s = _load.instant_for(options.jobs, lead_s=_load.NOT_YET_S)
        jobs = _load.herd_jobs(options.jobs, due_s)
        await _load.store(client, jobs)
    last = jobs[-1].name
    del jobs  # a million of them, which this process would go on looking through for garbage
    for node_id in cluster.scratch.node_ids:
        cluster.scratch.kill(node_id)
    served = _times_served(cluster)

    async def serves() -> bool:
        return _times_served(cluster) > served

    began = time.monotonic()
    cluster.start()
    # A client that had tried all the while would ask up to two seconds late: it pauses in between.
    await _cluster.until("the cluster serves", serves, every_s=LOOK_S)
    async with cluster.client() as client:
        await client.get_job(last)  # a strong read: a leader has it all
        took_s = time.monotonic() - began
    return {"serving_after_s": round(took_s, 2), "cpu_s": used_s({}, cluster.cpu_s())}


def _times_served(cluster: Cluster) -> int:
    """How often a node has said that it serves as leader."""
    nodes = cluster.scratch.node_ids
    return sum(cluster.scratch.tail(node_id, lines=1_000).count(SERVES) for node_id in nodes)


if __name__ == "__main__":
    main()
