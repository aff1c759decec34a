"""Dashboards during a mixed herd, and page times with many jobs against few.

Each size gets its own cluster. During the herd, every dashboard loads another page each second.
Then each page is timed alone. The exit code is 1 after an election, a failed page or a lost run.

    python -m bench.dashboard [--jobs 100000] [--baseline 1000] [--dashboards 10]
"""

import argparse
import asyncio
import itertools
import statistics
import sys
import time
from collections import Counter
from typing import Any

import httpcore

from bench import _cluster, mixed
from bench._cluster import Cluster
from tocsin_node.runtime.ports import free_ports

PAGES = ("/", "/jobs", "/jobs?show=undone", "/jobs?q=absent", "/runs", "/forecast", "/queues")
SAMPLES = 9


def main() -> None:
    options = _cluster.parser(__doc__, jobs=100_000, baseline=1_000, dashboards=10).parse_args()
    results = []
    for jobs in (options.baseline, options.jobs):
        herd = mixed.parse_options([f"--jobs={jobs}", "--margin=2"])
        vars(herd).update(vars(options), jobs=jobs)
        results.append(_cluster.run("dashboard", herd, measure))
    few, many = (result["page_ms"] for result in results)
    ratios = {page: round(many[page] / few[page], 1) for page in few}
    _cluster.report({"page_time_ratio": ratios}, as_json=options.json)
    faults = (*mixed.FAULTS, "elections", "failed_pages")
    sys.exit(any(result[fault] for result in results for fault in faults))


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    scratch, address = cluster.scratch, f"127.0.0.1:{free_ports(1)[0]}"
    scratch.start("web", ["-m", "tocsin", "web", "-c", str(scratch.config), "--listen", address])
    statuses, busy_ms = Counter[int](), []

    async def listening() -> bool:
        return address in scratch.tail("web")

    async def load_ms(path: str) -> float:
        began = time.perf_counter()
        statuses[(await pool.request("GET", f"http://{address}{path}")).status] += 1
        return (time.perf_counter() - began) * 1000

    async def browse(first: int) -> None:
        for path in itertools.islice(itertools.cycle(PAGES), first, None):
            if herd.done():
                return
            busy_ms.append(await load_ms(path))
            await asyncio.sleep(1)

    await _cluster.until("the web server listens", listening)
    async with (
        httpcore.AsyncConnectionPool(max_connections=None) as pool,
        cluster.client() as client,
    ):
        await cluster.leader(client)
        herd = asyncio.create_task(mixed.measure(cluster, options))
        found, *_ = await asyncio.gather(herd, *map(browse, range(options.dashboards)))
        run = (await anext(client.list_runs())).name
        details = {"job": f"/jobs/{run.rpartition('/')[0]}", "run": f"/runs/{run}"}
        page_ms = {
            name: round(statistics.median([await load_ms(path) for _ in range(SAMPLES)]), 1)
            for name, path in (details | {path: path for path in PAGES}).items()
        }
    return found | {
        "pages": statuses.total(),
        "failed_pages": statuses.total() - statuses[200],
        "busy_page_ms": _cluster.summary(busy_ms),
        "page_ms": page_ms,
    }


if __name__ == "__main__":
    main()
