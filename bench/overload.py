"""Thousands of concurrent calls from one client, and what they cost another principal.

python -m bench.overload [--calls 10000] [--rounds 3] [--json]
"""

import argparse
import asyncio
import itertools
import statistics
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench import _cluster
from bench._cluster import Cluster, summary, until
from tocsin import ApiError, AsyncClient, Job
from tocsin._transport import credentials
from tocsin.access import AccessPolicy, NamespacePolicy

PROBES = 100
PROBE_EVERY_S = 0.02

_numbers = itertools.count()


def main() -> None:
    parser = _cluster.parser(__doc__, calls=10_000, rounds=3)
    parser.add_argument("--flood", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.flood:
        asyncio.run(flood(options.flood, options.calls))
    else:
        _cluster.run("overload", options, measure, secured=True)


async def apply(client: AsyncClient, namespace: str) -> bool:
    """Stores a new job. Returns whether that succeeded."""
    try:
        await client.apply_job(Job(name=f"{namespace}/job-{next(_numbers)}", handler="noop"))
    except ApiError:
        return False
    return True


async def burst(file: Path, namespace: str, calls: int, timeout: float) -> tuple[float, int]:
    """The seconds that so many concurrent calls take, and how many of them fail."""
    async with AsyncClient(credentials=file, timeout=_cluster.PATIENCE_S) as client:
        await apply(client, namespace)
        client.timeout, began = timeout, time.monotonic()
        results = await asyncio.gather(*(apply(client, namespace) for _ in range(calls)))
        return time.monotonic() - began, results.count(False)


async def flood(file: Path, calls: int) -> None:
    """Keeps so many calls outstanding until the process is killed."""
    async with AsyncClient(credentials=file, timeout=_cluster.PATIENCE_S) as client:

        async def repeat() -> None:
            while True:
                await apply(client, "flood")

        await asyncio.gather(*(repeat() for _ in range(calls)))


async def latencies_ms(client: AsyncClient) -> list[float]:
    taken = []
    for _ in range(PROBES):
        await asyncio.sleep(PROBE_EVERY_S)
        began = time.monotonic()
        assert await apply(client, "other")
        taken.append((time.monotonic() - began) * 1_000)
    return taken


async def onboard(cluster: Cluster, admin: AsyncClient, team: str) -> Path:
    """Returns the credential file of the team's editor."""
    await admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy(team, queues=["default"])]))
    issued = await admin.create_token(team, [f"editor:{team}"])
    path = cluster.scratch.folder / f"{team}.cred"
    assert cluster.scratch.credentials is not None
    own = credentials.read(cluster.scratch.credentials)
    credentials.write(path, replace(own, token=issued.secret))
    return path


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as admin:
        await cluster.leader(admin)
        files = {team: await onboard(cluster, admin, team) for team in ("burst", "flood", "other")}

    taken: dict[int, list[float]] = {options.calls // 10: [], options.calls: []}
    failed = 0
    for _, calls in itertools.product(range(options.rounds), taken):
        seconds, failures = await burst(files["burst"], "burst", calls, _cluster.PATIENCE_S)
        taken[calls].append(seconds)
        failed += failures
    few_s, many_s = map(statistics.median, taken.values())
    # With half the time that they need, half of the calls should still succeed.
    _, late = await burst(files["burst"], "burst", options.calls, many_s / 2)

    async with AsyncClient(credentials=files["other"], timeout=_cluster.PATIENCE_S) as other:
        alone = await latencies_ms(other)
        arguments = ["--flood", str(files["flood"]), "--calls", str(options.calls)]
        cluster.scratch.start("flood", ["-m", "bench.overload", *arguments])
        async with AsyncClient(credentials=files["flood"], timeout=_cluster.PATIENCE_S) as watcher:

            async def is_flooding() -> bool:
                return (await watcher.cluster_status()).job_count > options.calls // 10

            await until("the flood is under way", is_flooding)
        beside = await latencies_ms(other)
        assert not cluster.scratch.dead()
        cluster.scratch.kill("flood")
    return {
        "few_s": round(few_s, 2),
        "many_s": round(many_s, 2),
        "time_ratio": round(many_s / few_s, 1),
        "failed": failed,
        "succeeded_in_half_the_time": round(1 - late / options.calls, 2),
        "alone_ms": summary(alone),
        "beside_flood_ms": summary(beside),
        "slowdown": round(statistics.median(beside) / statistics.median(alone), 1),
    }


if __name__ == "__main__":
    main()
