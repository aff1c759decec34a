"""Punctuality: how late small teams' runs start while everybody else's herd runs.

The herd is that of bench.mixed. Three kinds of job are measured beside it:

    urgent    one team's 20 jobs of priority 9, due in the herd's second
    ordinary  20 teams with one job each, at the default priority, due in the same second
    steady    one job that fires every second

They have a queue and an idle worker of their own. The `share` of each kind is its worst start
lateness divided by the herd's duration. The exit code is 1 if a run was lost or started early.

    python -m bench.punctual [--jobs 10000] [--namespaces 5] [--urgent-in-largest] [--jitter 20]
                             [--kill-leader] [--shared-workers] [--no-archive]
"""

import argparse
import asyncio
import gc
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from bench import _cluster, _load, mixed
from bench._cluster import Cluster, Start, summary
from bench._workload import PROBE_HANDLER, TICK_HANDLER
from tocsin import AsyncClient, Cron, Job

FAULTS = ("lost", "early")
KINDS = ("urgent", "ordinary", "steady")
JOBS_PER_KIND = 20  # urgent and ordinary
OWN_QUEUE = "small"
OWN_SLOTS = 100
STEADY_JOB = "steady/steady"
KILL_BEFORE_S = 0.05


def main() -> None:
    parser = mixed.herd_parser(__doc__)
    add = parser.add_argument
    add("--urgent-in-largest", action="store_true", help="the urgent jobs are the largest team's")
    add("--shared-workers", action="store_true", help="use a queue and the workers of the herd")
    add("--kill-leader", action="store_true", help="kill -9 it just before the due time")
    parser.set_defaults(firings=1, sessions=0)
    options = mixed.checked_options(parser, sys.argv[1:])
    found = _cluster.run("punctual", options, measure)
    sys.exit(any(found[fault] for fault in FAULTS))


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    workload = mixed.workload_of(options)
    queue = workload.queue_names()[0] if options.shared_workers else OWN_QUEUE
    urgent_team = workload.largest_team() if options.urgent_in_largest else "urgent"
    runs = options.jobs + 2 * JOBS_PER_KIND
    async with cluster.client() as client:
        if not options.shared_workers:
            cluster.start_worker(OWN_SLOTS, queues=[[queue]], handlers=[], probes=True)
        await mixed.prepare(cluster, client, workload, options, probes=options.shared_workers)
        due_s, timing = await mixed.store_jobs(
            cluster,
            client,
            workload,
            options,
            lambda at_s: [*_small_jobs(at_s, urgent_team, queue)],
        )
        await _load.store(client, [_steady_job(queue)])
        gc.freeze()
        await asyncio.sleep(due_s - 0.5 - time.time())
        leader, term = await cluster.leader(client)
        cpu_before, helpers_s = cluster.cpu_s(), _helpers_cpu_s(cluster)
        if time.time() > due_s - KILL_BEFORE_S:
            raise mixed.set_up_late("the cluster answered too slowly")
        if options.kill_leader:
            await asyncio.sleep(due_s - KILL_BEFORE_S - time.time())
            cluster.scratch.kill(leader)
        patience_s = 120 + options.jitter + options.jobs / 500
        ended_s = await cluster.until_drained(client, runs, patience_s)
        await cluster.until_archived(client, patience_s)
        cpu = cpu_before, cluster.cpu_s()
        if cluster.has_archive:
            timing |= await _archive_figures(cluster, client, ended_s, helpers_s)
        await _until_ticked(client, int(ended_s))
        found = timing | {"elections": (await cluster.leader(client))[1] - term}
        starts = [start for start in cluster.stop_workers() if due_s <= start.due_time_s <= ended_s]
        unsuccessful = await _count_unsuccessful(client)
    by_kind = _by_kind(starts)
    found |= _load.drained(by_kind["herd"], ended_s - due_s, cpu)
    found |= {kind: lateness(by_kind[kind], ended_s - due_s) for kind in KINDS}
    ticks = int(ended_s) - due_s + 1
    return found | {
        "lost": max(unsuccessful, runs + ticks - len({start.run for start in starts})),
        "early": sum(start.lateness_ms < 0 for start in starts),
    }


def lateness(starts: Sequence[Start], herd_s: float) -> dict[str, float]:
    """The lateness of each run's first start, and the worst as a share of the herd's duration."""
    first_ms: dict[str, float] = {}
    for start in sorted(starts, key=lambda start: start.start_time_s):
        first_ms.setdefault(start.run, start.lateness_ms)
    if not first_ms:
        return {"runs": 0}
    late = summary(first_ms.values())
    share = round(late["max"] / 1_000 / herd_s, 3)
    return {"runs": len(first_ms), "p50_ms": late["p50"], "max_ms": late["max"], "share": share}


async def _archive_figures(
    cluster: Cluster, client: AsyncClient, ended_s: float, before_s: dict[str, float]
) -> dict[str, float]:
    """The archives' part of `cpu_s`. With a gap, they have not done all their work."""
    behind_s, after_s = time.time() - ended_s, _helpers_cpu_s(cluster)
    found = [(await client.node_diagnostics(node)).archive for node in after_s]
    return {
        "archived_after_s": round(behind_s, 1),
        "archive_cpu_s": round(sum(_cluster.used_s(before_s, after_s).values()), 2),
        "archive_gaps": sum(each.gap_count for each in found if each),
    }


def _helpers_cpu_s(cluster: Cluster) -> dict[str, float]:
    """CPU seconds of the child processes of each node that is running."""
    found, total_s, pids = {}, cluster.cpu_s(), cluster.pids()
    for node in set(cluster.scratch.node_ids) - set(cluster.scratch.dead()):
        fields = Path(f"/proc/{pids[node]}/stat").read_text().rpartition(")")[2].split()
        found[node] = total_s[node] - sum(map(int, fields[11:13])) / _cluster.CLOCK_TICK_HZ
    return found


def _small_jobs(due_s: int, urgent_team: str, queue: str) -> Iterator[Job]:
    due = datetime.fromtimestamp(due_s, UTC)
    daily = Cron(f"{due.second} {due.minute} {due.hour} * * *", time_zone="UTC")
    common: dict[str, Any] = {"queue": queue, "handler": PROBE_HANDLER, "schedules": (daily,)}
    for number in range(JOBS_PER_KIND):
        yield Job(name=f"{urgent_team}/urgent{number}", priority=9, **common)
        yield Job(name=f"small{number}/ordinary", **common)


def _steady_job(queue: str) -> Job:
    """Its policies give every second a run of its own, however late."""
    return Job(
        name=STEADY_JOB,
        queue=queue,
        handler=TICK_HANDLER,
        schedules=(Cron("* * * * * *"),),
        overlap_policy="ALLOW",
        misfire_policy="ALL",
    )


async def _until_ticked(client: AsyncClient, last_s: int) -> None:
    """Waits until the steady job has finished its runs up to this second."""

    async def ticked() -> bool:
        runs = [run async for run in client.list_runs(STEADY_JOB)]
        due = [(run.due_time.timestamp(), run.end_time) for run in runs]
        fired = any(due_s >= last_s for due_s, _ in due)
        return fired and all(ended for due_s, ended in due if due_s <= last_s)

    await _cluster.until("the steady job has caught up", ticked)


async def _count_unsuccessful(client: AsyncClient) -> int:
    """Runs that ended without success. Listing only these is much faster than listing all."""
    filters = ("state=FAILED", "state=CANCELLED")
    return len([run for filter in filters async for run in client.list_runs(filter=filter)])


def _by_kind(starts: Sequence[Start]) -> dict[str, list[Start]]:
    found: dict[str, list[Start]] = {kind: [] for kind in (*KINDS, "herd")}
    for start in starts:
        kind = start.run.split("/")[1].rstrip("0123456789")
        found[kind if kind in KINDS else "herd"].append(start)
    return found


if __name__ == "__main__":
    main()
