"""The grid of 60 jobs over 30 days in a large cluster against a small one, and run lateness.

Each size gets its own cluster, with a backfilled pipeline and a job that runs every second. Its
lateness is measured first alone, then while a client loads the grid without a pause.

    python -m bench.grid [--jobs 100000] [--baseline 100] [--seconds 15]
"""

import argparse
import asyncio
import statistics
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import httpcore

from bench import _cluster
from bench._cluster import Cluster
from tocsin import AsyncClient, Cron, Every, Job
from tocsin_node.runtime.ports import free_ports

ROWS, DAYS = 60, 30
PAGES = {"pipeline": "/grid?job=data/j0", "namespace": "/grid?namespace=data"}
SETTINGS = "limits:\n  runs_per_job: 1000\n"


def main() -> None:
    options = _cluster.parser(__doc__, jobs=100_000, baseline=100, seconds=15).parse_args()
    few, many = (
        _cluster.run(
            "grid", argparse.Namespace(**vars(options) | {"jobs": jobs}), measure, SETTINGS
        )
        for jobs in (options.baseline, options.jobs)
    )
    ratios = {page: round(many["page_ms"][page] / few["page_ms"][page], 2) for page in PAGES}
    _cluster.report({"page_time_ratio": ratios}, as_json=options.json)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    scratch, address = cluster.scratch, f"127.0.0.1:{free_ports(1)[0]}"
    scratch.start("web", ["-m", "tocsin", "web", "-c", str(scratch.config), "--listen", address])

    async def listening() -> bool:
        return address in scratch.tail("web")

    async with cluster.client() as client, httpcore.AsyncConnectionPool() as pool:
        await cluster.leader(client)
        cluster.start_worker(200)
        await fill(cluster, client, options.jobs)
        await _cluster.until("the web server listens", listening)
        before = await cluster.leader(client)
        tick = Job(
            name="tick", handler="noop", payload=b"{}", schedules=[Every(timedelta(seconds=1))]
        )
        await client.create_job(tick)
        await asyncio.sleep(options.seconds)
        began_s, page_ms = time.time(), {page: list[float]() for page in PAGES}
        while time.time() < began_s + options.seconds:
            for page, path in PAGES.items():
                sent_s = time.perf_counter()
                response = await pool.request("GET", f"http://{address}{path}")
                page_ms[page].append((time.perf_counter() - sent_s) * 1000)
                assert response.content.count(b'<a class="cell succeeded"') >= ROWS * (DAYS - 1)
        after = await cluster.leader(client)
        ticks = [start for start in cluster.stop_workers() if "/tick/" in start.run]
    return {
        "page_ms": {page: round(statistics.median(times), 1) for page, times in page_ms.items()},
        "idle_lateness_ms": _cluster.summary(
            t.lateness_ms for t in ticks if t.due_time_s < began_s
        ),
        "busy_lateness_ms": _cluster.summary(
            t.lateness_ms for t in ticks if t.due_time_s > began_s
        ),
        "elections": after[1] - before[1],
    }


async def fill(cluster: Cluster, client: AsyncClient, jobs: int) -> None:
    """Creates the jobs, none of which is due soon, and gives the pipeline its history."""
    now = datetime.now(UTC)
    daily = [Cron(f"0 {(now.hour + 12) % 24} * * *")]
    others = (f"team{number % 50}/j{number}" for number in range(jobs - ROWS - 1))
    await client.apply_jobs(
        (Job(name=name, handler="noop", payload=b"{}", schedules=daily) for name in others),
        check=True,
    )
    for number in range(ROWS):
        needs = [f"j{(number - 1) // 3}"] if number else []
        await client.create_job(
            Job(name=f"data/j{number}", handler="noop", payload=b"{}", schedules=daily, needs=needs)
        )
    await client.backfill("data/j0", now - timedelta(days=DAYS), again=True, downstream=True)
    await cluster.until_drained(client, ROWS * DAYS, 300)


if __name__ == "__main__":
    main()
