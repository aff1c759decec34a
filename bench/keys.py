"""What a run costs the nodes with `overlap: per_key`, against `allow`, among many keys.

Each of two jobs has a timer for each key. In alternating rounds, some keys are triggered for now
and run, and are then given their timers again.

    python -m bench.keys [--keys 100000] [--runs 10000] [--rounds 5]
"""

from __future__ import annotations

import argparse
from typing import Any

from bench import _cluster
from bench._cluster import Cluster, spread
from tocsin import AsyncClient, Trigger

POLICIES = "allow", "per_key"


def main() -> None:
    options = _cluster.parser(__doc__, keys=100_000, runs=10_000, rounds=5).parse_args()
    _cluster.run("keys", options, measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    costs: dict[str, list[float]] = {policy: [] for policy in POLICIES}
    async with cluster.client() as client:

        async def all_ended() -> bool:
            return await cluster.active(client) == 2 * options.keys - options.runs

        cluster.start_worker(1_000)
        await cluster.until_workers(client, 1)
        for policy in POLICIES:
            await client.apply_job(policy, handler="noop", overlap=policy)
            await _trigger(client, policy, options.keys, "30d")
        for number in range(options.rounds):
            for policy in POLICIES[:: -1 if number % 2 else 1]:
                before = cluster.cpu_s()
                await _trigger(client, policy, options.runs, None)
                await _cluster.until("the runs end", all_ended)
                costs[policy].append(_cluster.used_us(before, cluster.cpu_s(), options.runs))
                await _trigger(client, policy, options.runs, "30d")
    ratios = [own / other for other, own in zip(*costs.values(), strict=True)]
    found = {f"{policy}_us": spread(each) for policy, each in costs.items()}
    return found | {"per_key_to_allow": spread(ratios)}


async def _trigger(client: AsyncClient, job: str, count: int, delay: str | None) -> None:
    runs = await client.trigger_many(Trigger(job, key=f"k{n}", delay=delay) for n in range(count))
    if runs.refused:
        raise RuntimeError(runs.refused[0].message)


if __name__ == "__main__":
    main()
