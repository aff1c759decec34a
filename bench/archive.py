"""The cost of the archive in a company's midnight, and whether two midnights' runs all open.

python -m bench.archive [--jobs 300000] [--teams 2000] [--workers 2000]

Plays one midnight without the archive and two with it. Memory keeps five sixths of one midnight's
runs, as in a new cluster of the full size. Exits with 1 if a sampled run lacks its output.
"""

import argparse
import asyncio
import random
import statistics
import time
from datetime import UTC, datetime

from bench.fleet.company import Company, Fleet, running, until
from bench.midnight import LEAD_S, PATIENCE_S, report, store
from tocsin import NotFound

SAMPLE = 200


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--jobs", type=int, default=300_000)
    add("--teams", type=int, default=2_000)
    add("--workers", type=int, default=2_000, help="each has 8 slots")
    add("--store-rate", type=int, default=2_500, help="jobs per second to store and archive")
    options = parser.parse_args()
    plain = asyncio.run(measure(options))
    archived = asyncio.run(measure(options, apart_s=int(1.6 * plain["herd_s"] + LEAD_S)))
    report(**{f"{name}_ratio": archived[name] / plain[name] for name in plain})


async def measure(options: argparse.Namespace, apart_s: int = 0) -> dict[str, float]:
    """Returns the first midnight's figures. With `apart_s`, there is an archive and a second."""
    jobs, queue = options.jobs, "common" if options.workers < options.teams else ""
    settings = f"limits: {{finished_runs: {jobs * 5 // 6}}}\n"
    async with running(options.teams, settings=settings, archive=bool(apart_s)) as company:
        await company.start_tick()
        fleet = await company.start_workers(options.workers, queue=queue, echo=True).connected()
        due_s = int(time.time() + LEAD_S + jobs / options.store_rate / (1 if apart_s else 2))
        times_s = [due_s, due_s + (apart_s or PATIENCE_S)]
        await store(company, jobs, queue, *times_s)
        await company.cluster.until_archived(company.client, PATIENCE_S)
        report(archive=bool(apart_s), stored_early_s=due_s - time.time())
        first = await midnight(company, fleet, jobs, due_s)
        if apart_s:
            await midnight(company, fleet, jobs, times_s[1])
            await open_sample(company, jobs, times_s)
        return first


async def midnight(company: Company, fleet: Fleet, jobs: int, due_s: int) -> dict[str, float]:
    if time.time() > due_s:
        raise SystemExit("a midnight came too early; lower --store-rate, or use an idle machine")
    total = fleet.counts()["completed"] + jobs
    await asyncio.sleep(due_s - time.time())
    nodes_s = company.cpu_s()
    await until("the herd ends", lambda: fleet.counts()["completed"] >= total, PATIENCE_S)
    ended_s = time.time()
    await company.cluster.until_archived(company.client, PATIENCE_S)
    nodes_s, behind_s = company.cpu_s() - nodes_s, time.time() - ended_s
    await until("the next tick", lambda: company.ticks(ended_s))
    # By second, because a late run covers the times that it missed.
    starts = [start for _, start in company.ticks(due_s)]
    seconds = range(due_s, int(ended_s) + 1)
    waits = [min(start for start in starts if start > each) - each for each in seconds]
    figures = {
        "herd_s": ended_s - due_s,
        "node_cpu_us_per_run": 1e6 * nodes_s / jobs,
        "mean_tick_wait_ms": 1_000 * statistics.mean(waits),
        "longest_tick_wait_ms": 1_000 * max(waits),
    }
    report(**figures, written_after_s=behind_s)
    return figures


async def open_sample(company: Company, jobs: int, times_s: list[int]) -> None:
    client = company.client
    names = [
        f"t{n * company.teams // jobs}/job-{n}/{datetime.fromtimestamp(each, UTC):%Y%m%dT%H%M%SZ}"
        for n in random.sample(range(jobs), min(jobs, SAMPLE))
        for each in times_s
    ]
    for node in company.scratch.node_ids:
        if (await company.status()).leader_id != node:
            await client.transfer_leadership(node)
        try:
            runs = [await client.get_run(name, with_archived=True) for name in names]
        except NotFound as error:
            raise SystemExit(f"while {node} leads: {error}") from error
        if wrong := [run.name for run in runs if run.result != run.name.encode()]:
            raise SystemExit(f"while {node} leads, {len(wrong)} runs lack their output: {wrong[0]}")
        status = (await client.node_diagnostics(node)).archive
        report(
            leader=int((await company.status()).leader_id[1:]),
            opened=len(runs),
            from_archive=sum(run.archived for run in runs),
            gaps=status.gap_count,
            archive_mib=status.size_bytes / 2**20,
        )


if __name__ == "__main__":
    main()
