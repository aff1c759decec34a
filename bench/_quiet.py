"""What nodes cost while they have little to do, in nanoseconds rather than the kernel's ticks."""

import asyncio
import contextlib
import time
from pathlib import Path
from typing import NamedTuple

from bench._cluster import Cluster


class Cost(NamedTuple):
    """Of a node with its threads and child processes."""

    cpu_ms: float
    wake_ups: float  # how often a thread got a processor; omits threads that have ended


async def cost_per_s(cluster: Cluster, seconds: float) -> dict[str, Cost]:
    """Watches each node for a time."""
    pids = {node_id: cluster.pids()[node_id] for node_id in cluster.scratch.node_ids}
    before = {node_id: cost_so_far(pid) for node_id, pid in pids.items()}
    await asyncio.sleep(seconds)
    return {
        node_id: Cost(
            *(
                (new - old) / seconds
                for new, old in zip(cost_so_far(pid), before[node_id], strict=True)
            )
        )
        for node_id, pid in pids.items()
    }


def cost_so_far(pid: int) -> Cost:
    cpu_ms, wake_ups = 1_000 * time.clock_gettime(~pid << 3 | 2), 0.0  # clock_getcpuclockid(3)
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            wake_ups += int((thread / "schedstat").read_text().split()[2])
            for child in map(cost_so_far, map(int, (thread / "children").read_text().split())):
                cpu_ms, wake_ups = cpu_ms + child.cpu_ms, wake_ups + child.wake_ups
    return Cost(cpu_ms, wake_ups)
