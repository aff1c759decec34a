"""An idle cluster and lone runs, as ratios to another version.

The two clusters of a pair run at the same time, because the machine's speed drifts. They take turns
to start first, and their runs never coincide. Workers are of their cluster's version.

    python -m bench.quiet [--against 1fb1fc82] [--pairs 3] [--seconds 10] [--json]
"""

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import time
from datetime import UTC, datetime, timedelta
from statistics import median
from typing import Any
from unittest import mock

from bench import _cluster
from bench._cluster import Cluster
from bench._quiet import cost_per_s
from bench.fleet.company import PACED_RELEASE, source_of
from tocsin import ApiError, Every, Job

SETTLE_S = 5  # The archive starts its processes and asks its peers.
TRIGGERS_PER_S = 10


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--against", default=PACED_RELEASE, help="a commit or a checkout")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="for each of three phases")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if options.pairs < 1 or options.seconds < 2 or options.seconds % 2:
        parser.error("--pairs must be positive, and --seconds positive and even")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    found: dict[str, Any] = {"bench": "quiet", "against": options.against}
    found |= _cluster.surroundings()
    orders = [(-1) ** number for number in range(options.pairs)]
    versions = ["", options.against]
    pairs = [asyncio.run(_pair(versions[::order], options.seconds))[::order] for order in orders]
    for name in pairs[0][0]:
        found[name] = {
            "this": round(median(this[name] for this, _ in pairs), 2),
            "other": round(median(other[name] for _, other in pairs), 2),
            "ratio": _cluster.spread([this[name] / other[name] for this, other in pairs]),
        }
    _cluster.report(found, as_json=options.json)


async def _pair(versions: list[str], seconds: int) -> list[dict[str, float]]:
    together, sides = asyncio.Barrier(2), []
    with contextlib.ExitStack() as stack:
        for turn, source in enumerate(map(source_of, versions)):
            with mock.patch.dict(os.environ, source):
                cluster = stack.enter_context(_cluster.running(3))
            sides.append(_measure(cluster, source, turn, together, seconds))
        return await asyncio.gather(*sides)


async def _measure(
    cluster: Cluster, source: dict[str, str], turn: int, together: asyncio.Barrier, seconds: int
) -> dict[str, float]:
    async with cluster.client() as client:

        async def all_are_up() -> bool:
            with contextlib.suppress(ApiError):
                await cluster.until_archived(client)
                return True
            return False

        await cluster.leader(client)
        await _cluster.until("every node answers", all_are_up)
        await together.wait()
        await asyncio.sleep(SETTLE_S)
        leader, term = await cluster.leader(client)
        idle = await cost_per_s(cluster, seconds)

        await together.wait()
        with mock.patch.dict(os.environ, source):
            cluster.start_worker(8)
        await cluster.until_workers(client, 1)
        await client.create_job(Job(name="asked", handler="noop", payload=b"{}"))
        await together.wait()
        watching = asyncio.create_task(cost_per_s(cluster, seconds))
        while not watching.done():
            await asyncio.sleep((turn / 2 - time.time() * TRIGGERS_PER_S) % 1 / TRIGGERS_PER_S)
            await client.trigger("asked")
        triggered_per_s = cluster.started() / seconds

        await together.wait()
        every = Every(timedelta(seconds=2), datetime(2020, 1, 1, second=turn, tzinfo=UTC))
        await client.create_job(Job(name="due", handler="noop", schedules=(every,), payload=b"{}"))
        scheduled = await cost_per_s(cluster, seconds)
        if await cluster.leader(client) != (leader, term):
            raise RuntimeError("the leader changed during the measurement")
        await together.wait()
        starts = cluster.stop_workers()
    return {
        "idle_percent_of_a_core": sum(each.cpu_ms for each in idle.values()) / 10,
        "idle_wake_ups_per_s": sum(each.wake_ups for each in idle.values()),
        # Both include the leader's housekeeping between the runs.
        "leader_ms_per_triggered": watching.result()[leader].cpu_ms / triggered_per_s,
        "leader_ms_per_scheduled": 2 * scheduled[leader].cpu_ms,
        "lateness_ms": median(start.lateness_ms for start in starts if "due" in start.run),
    }


if __name__ == "__main__":
    main()
