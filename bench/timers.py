"""A million keyed timers on one job: what they cost, and whether they survive the leader's death.

The first cluster compares batches of timers with batches of bare triggers. The second stores the
timers, cancels a tenth, moves a tenth to the near future, and loses its leader before they are due.

    python -m bench.timers [--timers 1000000] [--baseline 10000] [--calls 2000] [--rounds 5]
"""

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from bench import _cluster
from bench._cluster import Cluster, spread, summary
from tocsin import AsyncClient, Job, OverlapPolicy, Trigger

SETTINGS = "limits: {pending_runs: 2000000}\n"  # as in docs/guide/timers.md
JOB = "default/remind"
CHUNK = 5_000  # triggers in one call of `trigger_many`
CALLERS = 50  # concurrent single calls
DUE_PER_S = 2_000
DECOYS = 100  # timers that would come due too, but are cancelled or postponed first
FAR = datetime.now(UTC).replace(microsecond=0) + timedelta(days=30)


def main() -> None:
    sizes = {"timers": 1_000_000, "baseline": 10_000, "calls": 2_000, "rounds": 5}
    options = _cluster.parser(__doc__, **sizes).parse_args()
    _cluster.run("timers-batches", options, compare_batches, SETTINGS)
    found = _cluster.run("timers", options, measure, SETTINGS)
    if any(found["faults"].values()):
        sys.exit(f"faults: {found['faults']}")


def key_of(number: int) -> str:
    return f"booking-{number}"


def timer(number: int, at: datetime | None = None) -> Trigger:
    """By default, timers are due in a scattered order, as bookings are."""
    at = at or FAR + timedelta(seconds=number * 7_919 % 1_000_003)
    return Trigger(JOB, key=key_of(number), at=at, args={"number": number, "data": f"cus_{number}"})


async def compare_batches(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    bare, keyed, count = [], [], options.baseline
    async with cluster.client() as client:
        await _prepare(cluster, client)
        for start in range(0, options.rounds * count, count):
            numbers = range(start, start + count)
            bare.append(
                await _cost_us(cluster, _store(client, numbers, lambda _: Trigger(JOB)), count)
            )
            keyed.append(await _cost_us(cluster, _store(client, numbers), count))
    return {
        "bare_us": spread(bare),
        "keyed_us": spread(keyed),
        "keyed_to_bare": spread([one / other for one, other in zip(keyed, bare, strict=True)]),
    }


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        _, first_term = await _prepare(cluster, client)
        await _store(client, range(options.baseline))
        few = await _single_calls(cluster, client, options, options.baseline)
        rest, before_mb, began = (
            range(options.baseline, options.timers),
            cluster.rss_mb(),
            time.time(),
        )
        store_us = await _cost_us(cluster, _store(client, rest), len(rest))
        store_s, after_mb = time.time() - began, cluster.rss_mb()
        many = await _single_calls(cluster, client, options, options.timers)
        found = await _fail_over(cluster, client, options.timers, lead_s=10 + store_s / 4)
        _, term = await cluster.leader(client)
    found["faults"]["other_elections"] = term - first_term - 1
    if found["faults"]["other_elections"]:
        _print_leader_changes(cluster)
    return found | {
        "store_s": round(store_s, 1),
        "store_us": store_us,
        "bytes_per_timer": {
            node: round((mb - before_mb[node]) * 1e6 / len(rest)) for node, mb in after_mb.items()
        },
        "among_few_us": few,
        "among_many_us": many,
        "many_to_few": {name: round(many[name] / few[name], 2) for name in few},
        "longest_stalls_ms": cluster.longest_stalls_ms(),
    }


def _print_leader_changes(cluster: Cluster) -> None:
    for node_id in cluster.scratch.node_ids:
        with (cluster.scratch.folder / f"{node_id}.log").open(errors="replace") as log:
            sys.stderr.writelines(line for line in log if " in term " in line)


async def _prepare(cluster: Cluster, client: AsyncClient) -> tuple[str, int]:
    await client.create_job(Job(name=JOB, handler="noop", overlap_policy=OverlapPolicy.ALLOW))
    return await cluster.leader(client)


async def _store(
    client: AsyncClient, numbers: Sequence[int], make: Callable[[int], Trigger] = timer
) -> list[str]:
    names: list[str] = []
    for start in range(0, len(numbers), CHUNK):
        runs = await client.trigger_many(map(make, numbers[start : start + CHUNK]))
        names += (run.name for run in runs)
    return names


async def _cost_us(cluster: Cluster, work: Awaitable[object], count: int) -> float:
    """The CPU time of all nodes, for each of `count` operations."""
    before = cluster.cpu_s()
    await work
    return _cluster.used_us(before, cluster.cpu_s(), count)


async def _single_calls(
    cluster: Cluster, client: AsyncClient, options: argparse.Namespace, stored: int
) -> dict[str, float]:
    """The median cost of each call, on keys from the whole range. All timers are set afterwards."""
    numbers = range(0, stored, max(1, stored // options.calls))

    def set_(number: int) -> Awaitable[object]:
        own = timer(number)
        return client.trigger(JOB, key=own.key, at=own.at, args=own.args)

    async def call_all(call: Callable[[int], Awaitable[object]]) -> None:
        for start in range(0, len(numbers), CALLERS):
            await asyncio.gather(*map(call, numbers[start : start + CALLERS]))

    calls: dict[str, Callable[[int], Awaitable[object]]] = {
        "get": lambda number: client.get_by_key(JOB, key_of(number)),
        "cancel": lambda number: client.cancel_by_key(JOB, key_of(number)),
        "set": set_,
        "replace": set_,
    }
    rounds = [
        {
            name: await _cost_us(cluster, call_all(call), len(numbers))
            for name, call in calls.items()
        }
        for _ in range(options.rounds)
    ]
    return {name: statistics.median(each[name] for each in rounds) for name in calls}


async def _fail_over(
    cluster: Cluster, client: AsyncClient, count: int, *, lead_s: float
) -> dict[str, Any]:
    """Changes timers and kills the leader. The first timer is due `lead_s` after it is moved."""
    cluster.start_worker(1_000)
    await cluster.until_workers(client, 1)
    moved, cancelled, postponed = (range(first, count, 10) for first in range(3))
    for start in range(DECOYS, len(cancelled), 1_000):
        await client.cancel_by_key(JOB, map(key_of, cancelled[start : start + 1_000]))
    soon = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=round(lead_s))
    await _store(client, [*cancelled[:DECOYS], *postponed[:DECOYS]], lambda n: timer(n, soon))
    await client.cancel_by_key(JOB, map(key_of, cancelled[:DECOYS]))
    await _store(client, postponed[:DECOYS])
    times = {
        n: soon + timedelta(milliseconds=at * 1_000 // DUE_PER_S) for at, n in enumerate(moved)
    }
    names = await _store(client, moved, lambda number: timer(number, times[number]))
    due_s = dict(zip(names, (each.timestamp() for each in times.values()), strict=True))
    cluster.scratch.kill((await cluster.leader(client))[0])
    killed_s, left = time.time(), count - len(moved) - len(cancelled)

    async def all_ended() -> bool:
        return cluster.started() >= len(moved) and await cluster.active(client) == left

    try:
        patience_s = max(due_s.values()) - killed_s + _cluster.PATIENCE_S
        await _cluster.until("all due timers end", all_ended, patience_s=patience_s, every_s=0.5)
    except TimeoutError as error:
        print(error, file=sys.stderr)
    starts = cluster.stop_workers()
    lateness_ms = [(s.start_time_s - due_s[s.run]) * 1_000 for s in starts if s.run in due_s]
    return {
        "faults": {
            "lost": len(due_s.keys() - {each.run for each in starts}),
            "early": sum(ms < 0 for ms in lateness_ms),
            "unwanted": len(starts) - len(lateness_ms),
            "missing_later": left - (await cluster.active(client) or 0),
        },
        "starts": len(starts),
        "killed_before_due_s": round(soon.timestamp() - killed_s, 1),
        "lateness_ms": summary(lateness_ms),
    }


if __name__ == "__main__":
    main()
