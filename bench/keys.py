"""What a run costs among many keys, and how long a new key waits behind another key's backlog.

Each job that has keys has a timer for each. In alternating rounds, some keys of each job are
triggered for now and run. `per_key` is compared with `allow` on triggers that have a key, and
`in_order` with `allow` on triggers that have a parameter. The rounds are played among a tenth of
the keys, and then among all. Each cost is the CPU time of the nodes and the worker.

    python -m bench.keys [--keys 100000] [--runs 10000] [--rounds 5] [--backlog 800]
"""

import argparse
import asyncio
import statistics
from collections.abc import Iterable
from typing import Any

from bench import _cluster
from bench._cluster import Cluster, spread
from tocsin import AsyncClient, Context, Trigger, Worker

_PARAMS: dict[str, Any] = {"params": {"number": {"type": "integer"}}}
_KEY: dict[str, Any] = {**_PARAMS, "concurrency_key": "account-{{param.number}}"}
JOBS: dict[str, dict[str, Any]] = {
    "keyed_allow": {"overlap": "allow"},
    "per_key": {"overlap": "per_key"},
    "allow": {**_PARAMS, "overlap": "allow"},
    "in_order": {**_KEY, "overlap": "in_order"},
}
BASELINES = {"per_key": "keyed_allow", "in_order": "allow"}
BACKLOG_JOBS: dict[str, dict[str, Any]] = {
    "in_order": JOBS["in_order"],
    "limit_2": {**_KEY, "overlap": "allow", "max_per_key": 2},
}
BACKLOG_SLOTS = 8
NEW_KEYS = 5


def main() -> None:
    sizes = {"keys": 100_000, "runs": 10_000, "rounds": 5, "backlog": 800}
    parser = _cluster.parser(__doc__, **sizes)
    parser.add_argument("--policy", choices=BASELINES, action="append", help="default: both")
    _cluster.run("keys", parser.parse_args(), measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    policies = options.policy or list(BASELINES)
    jobs = [job for policy in policies for job in (BASELINES[policy], policy)]
    with_keys = [job for job in jobs if job != "allow"]
    few = options.keys // 10
    async with cluster.client() as client:
        cluster.start_worker(1_000)
        await cluster.until_workers(client, 1)
        for job in jobs:
            await client.apply_job(job, handler="noop", **JOBS[job])
        for job in with_keys:
            await _trigger(client, job, range(few), "30d")
        among_few = await _rounds(cluster, client, jobs, few * len(with_keys), options)
        for job in with_keys:
            await _trigger(client, job, range(few, options.keys), "30d")
        among_all = await _rounds(cluster, client, jobs, options.keys * len(with_keys), options)
        found: dict[str, Any] = {}
        for policy in policies:
            found |= _compared(policy, among_few, among_all)
        for name in BACKLOG_JOBS:
            found[f"{name}_new_key_ms"] = await _new_key_waits(cluster, client, name, options)
    return found


async def _rounds(
    cluster: Cluster, client: AsyncClient, jobs: list[str], timers: int, options: argparse.Namespace
) -> dict[str, list[float]]:
    """The CPU microseconds of a run in each round, by job."""
    costs: dict[str, list[float]] = {job: [] for job in jobs}
    chosen = range(min(options.runs, options.keys // 10))
    for number in range(options.rounds):
        for job in jobs[:: -1 if number % 2 else 1]:
            # A trigger with a key uses up that key's timer. One with a parameter runs before it.
            uses_timers = "params" not in JOBS[job]
            left = timers - (len(chosen) if uses_timers else 0)

            before = cluster.cpu_s()
            await _run(cluster, client, job, chosen, left)
            costs[job].append(_cluster.used_us(before, cluster.cpu_s(), len(chosen)))
            if uses_timers:
                await _trigger(client, job, chosen, "30d")
    return costs


async def _run(cluster: Cluster, client: AsyncClient, job: str, keys: range, left: int) -> None:
    """Triggers the keys for now, and waits until they have succeeded and `left` timers remain."""
    calls = cluster.started() + len(keys)

    async def have_ended() -> bool:
        return cluster.started() >= calls and await cluster.active(client) == left

    await _trigger(client, job, keys, None)
    await _cluster.until("the runs succeed", have_ended)


def _compared(
    policy: str, among_few: dict[str, list[float]], among_all: dict[str, list[float]]
) -> dict[str, Any]:
    baseline = BASELINES[policy]
    found: dict[str, Any] = {}
    for suffix, costs in ("_among_tenth", among_few), ("", among_all):
        ratios = [own / other for own, other in zip(costs[policy], costs[baseline], strict=True)]
        found[f"{baseline}_us{suffix}"] = spread(costs[baseline])
        found[f"{policy}_us{suffix}"] = spread(costs[policy])
        found[f"{policy}_to_allow{suffix}"] = spread(ratios)
    for job in baseline, policy:
        growth = statistics.median(among_all[job]) / statistics.median(among_few[job])
        found[f"{job}_growth"] = round(growth, 2)
    return found


async def _new_key_waits(
    cluster: Cluster, client: AsyncClient, name: str, options: argparse.Namespace
) -> dict[str, float]:
    """Milliseconds from the trigger of a new key to its handler call, behind one key's backlog."""
    job, loop = f"{name.replace('_', '-')}/backlog", asyncio.get_running_loop()
    started: dict[int, asyncio.Future[float]] = {}
    worker = Worker(str(cluster.scratch.config), queues=[name], slots=BACKLOG_SLOTS)

    @worker.handler
    async def slow(context: Context, number: int) -> None:
        start = started[number]
        if not start.done():
            start.set_result(loop.time())
        await asyncio.sleep(1)

    async def wait_ms(account: int, count: int) -> float:
        started[account] = loop.create_future()
        sent_s = loop.time()
        await _send(client, [Trigger(job, params={"number": account})] * count)
        return (await asyncio.wait_for(started[account], _cluster.PATIENCE_S) - sent_s) * 1_000

    await client.apply_job(job, handler="slow", queue=name, **BACKLOG_JOBS[name])
    serving = asyncio.create_task(worker.serve())
    try:
        await wait_ms(0, options.backlog)
        return spread([await wait_ms(1 + number, 1) for number in range(NEW_KEYS)])
    finally:
        worker.abort()
        await serving


async def _trigger(client: AsyncClient, job: str, keys: range, delay: str | None) -> None:
    if "params" in JOBS[job]:
        triggers = (Trigger(job, params={"number": n}, delay=delay) for n in keys)
    else:
        triggers = (Trigger(job, key=f"k{n}", delay=delay) for n in keys)
    await _send(client, triggers)


async def _send(client: AsyncClient, triggers: Iterable[Trigger]) -> None:
    await client.trigger_many(triggers)


if __name__ == "__main__":
    main()
