"""What prefetching gains and costs: one worker with 8 slots, with and without it, in turns.

The cluster uses TLS and tokens, and has the archive on. Each round measures, for both settings:

- the rate of a backlog of empty functions;
- the rate of a backlog of handlers that sleep for 50 ms;
- how long urgent runs take to start, during a backlog of handlers that sleep for 2 ms.

    python -m bench.prefetch [--jobs 2000] [--rounds 5] [--json]
"""

import argparse
import asyncio
import itertools
import json
import sys
import time
from collections import Counter
from datetime import UTC, datetime
from statistics import median
from typing import Any

from bench import _access, _cluster, _load
from bench._cluster import COMPILED, Cluster, tree_cpu_s, until, used_s
from tocsin import AsyncClient, At, Job, OverlapPolicy, RunState, Worker

SLOTS = 8
SLEEPS_S = {"empty": 0.0, "slow": 0.05, "short": 0.002}
SLOW_SHARE = 8  # there are this many times fewer slow runs
URGENT_RUNS = 5
URGENT_EVERY_S = 0.03
SETTINGS = "prefetch", "plain"  # each has a worker, whose handlers' names begin with it


def main() -> None:
    parser = _cluster.parser(__doc__, jobs=2_000, rounds=5)
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        _work(*options.worker)
    elif options.rounds < 1 or options.jobs < 1_000:
        parser.error("--rounds must be at least 1, and --jobs at least 1000")
    else:
        _cluster.run("prefetch", options, measure, secured=True)


def _work(config: str, setting: str) -> None:
    worker = Worker(config, slots=SLOTS, prefetch=setting == "prefetch")
    worker.add_handler(f"{setting}.empty", lambda context: None)
    worker.add_handler(f"{setting}.slow", lambda context: time.sleep(SLEEPS_S["slow"]))
    worker.add_handler(f"{setting}.short", lambda context: time.sleep(SLEEPS_S["short"]))
    worker.add_handler(
        f"{setting}.urgent", lambda context: time.time() - context.due_time.timestamp()
    )
    worker.run()


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    scratch = cluster.scratch
    results: dict[str, list[dict[str, float]]] = {setting: [] for setting in SETTINGS}
    async with cluster.client() as client:
        await cluster.leader(client)
        kinds = itertools.product(SETTINGS, SLEEPS_S, range(options.rounds))
        await _access.onboard(scratch, client, "urgent", *("-".join(map(str, k)) for k in kinds))
        for setting in SETTINGS:
            cluster.workers.append(name := f"w-{setting}")
            scratch.environment[name] = COMPILED
            scratch.start(name, ["-m", "bench.prefetch", "--worker", str(scratch.config), setting])
            urgent = Job(
                name=f"urgent/{setting}",
                handler=f"{setting}.urgent",
                overlap_policy=OverlapPolicy.ALLOW,
                priority=9,
            )
            await client.create_job(urgent)
        await cluster.until_workers(client, len(SETTINGS))
        for number in range(options.rounds):
            found: dict[str, dict[str, float]] = {setting: {} for setting in SETTINGS}
            for handler in SLEEPS_S:
                count = options.jobs // SLOW_SHARE if handler == "slow" else options.jobs
                for setting in reversed(SETTINGS) if number % 2 else SETTINGS:
                    names = [f"{setting}-{handler}-{number}/j{each}" for each in range(count)]
                    found[setting] |= await _backlog(cluster, client, names, setting, handler)
            print(f"round {number + 1}: {json.dumps(found)}", file=sys.stderr, flush=True)
            for setting in SETTINGS:
                results[setting].append(found[setting])
    pairs = list(zip(*results.values(), strict=True))
    return {
        **{
            setting: {figure: median(each[figure] for each in rounds) for figure in rounds[0]}
            for setting, rounds in results.items()
        },
        **{
            f"{name}_ratio": _cluster.spread([on[name] / off[name] for on, off in pairs])
            for name in ("empty_per_s", "slow_per_s")
        },
        "urgent_later_ms": _cluster.spread(
            [on["urgent_ms"] - off["urgent_ms"] for on, off in pairs]
        ),
    }


async def _backlog(
    cluster: Cluster, client: AsyncClient, names: list[str], setting: str, handler: str
) -> dict[str, float]:
    count = len(names)
    due = datetime.fromtimestamp(_load.instant_for(count, lead_s=4), UTC)
    jobs = [Job(name=name, handler=f"{setting}.{handler}", schedules=(At(due),)) for name in names]
    await _load.store(client, jobs)
    if time.time() > due.timestamp() - 0.1:
        raise RuntimeError(f"storing {count} jobs took too long; they are due already")
    before, index = tree_cpu_s(cluster.pids()), await _commit_index(client)
    await asyncio.sleep(due.timestamp() + 0.15 - time.time())
    urgent = []
    for _ in range(URGENT_RUNS if handler == "short" else 0):
        urgent.append(await client.trigger(f"urgent/{setting}"))
        await asyncio.sleep(URGENT_EVERY_S)

    async def none_active() -> bool:
        return await cluster.active(client) == 0

    await asyncio.sleep(1)  # until the jobs have fired
    await until("no run is active", none_active, patience_s=60 + count / 10, every_s=0.5)
    await cluster.until_archived(client)
    cpu_s = sum(used_s(before, tree_cpu_s(cluster.pids())).values())
    entries = await _commit_index(client) - index
    runs = [run async for run in client.list_runs(names[0].partition("/")[0])]
    outcomes = Counter((run.state, run.attempt_count) for run in runs)
    if outcomes != {(RunState.SUCCEEDED, 1): count}:
        raise RuntimeError(f"not every run succeeded at its first attempt: {outcomes}")
    took_s = (max(run.end_time for run in runs if run.end_time) - due).total_seconds()
    figures: dict[str, float] = {f"{handler}_per_s": round(count / took_s)}
    if handler == "empty":
        figures |= {"cpu_us_per_run": round(cpu_s * 1e6 / count), "entries": entries}
    if urgent:
        waits_s = [float((await client.get_run(run.name)).result) for run in urgent]
        figures["urgent_ms"] = round(1_000 * median(waits_s), 1)
    return figures


async def _commit_index(client: AsyncClient) -> int:
    return (await client.cluster_status()).commit_index


if __name__ == "__main__":
    main()
