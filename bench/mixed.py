"""The mixed herd: jobs of many teams, all different, due in the same second.

The clock runs from the due time until no run is active. Afterwards the cluster's records must show
one success for every job, or the exit code is 1. bench/README.md describes the traits.

    python -m bench.mixed [--jobs 10000] [--mix all] [--firings 3] [--jitter 60] [--kill-leader]
"""

import argparse
import asyncio
import gc
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from bench import _cluster, _load
from bench._check import check_runs
from bench._cluster import Cluster, summary
from bench._workload import Workload, parse_mix
from tocsin import AsyncClient, Job

FAULTS = ("lost", "early", "stale_accepted")
EXIT_SET_UP_LATE = 75  # EX_TEMPFAIL
SAMPLE_JOBS = 1_000  # stored first, to estimate how long storing all will take
AGED_BATCH = 20
ARCHIVE_FACTOR = 1.5  # storing and archiving, against storing alone
ARCHIVE_WAIT_S = 2  # until the last records are written


def main() -> None:
    options = parse_options(sys.argv[1:])
    settings = f"limits: {{runs_per_job: {options.firings - 1}}}\n" if options.firings > 1 else ""
    found = _cluster.run("mixed", options, measure, settings)
    sys.exit(any(found[fault] for fault in FAULTS))


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser = herd_parser(__doc__)
    add = parser.add_argument
    add("--sessions", type=int, default=0, help="use this many scripted sessions as the workers")
    add("--readers", type=int, default=1, help="concurrent callers that read a job")
    add("--firings", type=int, default=1, help="measure the last of these, with history full")
    add("--kill-leader", action="store_true", help="kill -9 it after a third of the runs")
    return checked_options(parser, arguments)


def herd_parser(doc: str | None) -> argparse.ArgumentParser:
    """The options that shape the herd, for every benchmark that runs it."""
    shape = {name: getattr(Workload, name) for name in ("namespaces", "queues", "handlers", "seed")}
    parser = _cluster.parser(doc, jobs=10_000, **shape)
    add = parser.add_argument
    add("--mix", default="all", help="traits, separated by commas")
    add("--workers", type=int, help="worker processes (default: 2, or 30 with fleet)")
    add("--slots", type=int, help="in total (default: 4000; 400 with sync; 240 with fleet)")
    add("--jitter", type=int, default=0, help="spread the jobs over this many seconds")
    add("--margin", type=float, default=1.5, help="time for storing jobs, over the estimate")
    add("--store-s", type=float, help="seconds allowed for storing jobs, instead of an estimate")
    return parser


def checked_options(parser: argparse.ArgumentParser, arguments: list[str]) -> argparse.Namespace:
    options = parser.parse_args(arguments)
    try:
        traits = parse_mix(options.mix)
    except ValueError as error:
        parser.error(str(error))
    if min(options.jobs, options.firings, options.namespaces, options.queues, options.handlers) < 1:
        parser.error("counts must be at least 1")
    if options.sessions and options.kill_leader:
        parser.error("scripted sessions do not follow a change of leader")
    if options.kill_leader and options.nodes < 3:
        parser.error("--kill-leader needs at least 3 nodes")
    options.workers = options.workers or (30 if "fleet" in traits else 2)
    options.slots = options.slots or (
        240 if "fleet" in traits else 400 if "sync" in traits else 4_000
    )
    return options


def run_once(*flags: str, module: str = "bench.mixed", store_s: float = 0) -> dict[str, Any]:
    """Runs a benchmark in a new process, with more time for set-up if it needs that.

    Args:
        store_s: the time allowed for storing in the first try; 0 to estimate it.
    """
    for allowance in (f"--store-s={store_s}", "--margin=3", "--margin=6"):
        command = [sys.executable, "-m", module, "--json", allowance, *flags]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as done:
            # `subprocess.run` would kill it on Ctrl-C, before it has stopped its nodes.
            output, _ = done.communicate()
        if done.returncode != EXIT_SET_UP_LATE:
            break
    if done.returncode:
        raise RuntimeError(f"{module} {' '.join(flags)} failed: {output}")
    found: dict[str, Any] = json.loads(output)
    return found


def workload_of(options: argparse.Namespace) -> Workload:
    shape = options.namespaces, options.queues, options.handlers
    return Workload(parse_mix(options.mix), *shape, options.jitter, options.seed)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    workload = workload_of(options)
    runs, patience_s = options.jobs * options.firings, 120 + options.jitter + options.jobs / 500
    async with cluster.client() as client:
        await prepare(cluster, client, workload, options)
        _, term = await cluster.leader(client)
        empty_mb = cluster.rss_mb()
        due_s, timing = await store_jobs(cluster, client, workload, options)
        gc.freeze()
        await asyncio.sleep(due_s - 0.5 - time.time())
        if await cluster.active(client):
            raise set_up_late("the previous firing had not finished")
        leader, _ = await cluster.leader(client)
        cpu_before = cluster.cpu_s()
        probe = _load.Probe(client, next(workload.jobs(1, [due_s])).name)
        async with probe.running(options.readers):
            if options.kill_leader:
                await cluster.kill_after(leader, runs - options.jobs * 2 // 3)
            ended_s = await cluster.until_drained(client, runs, patience_s)
        await cluster.until_archived(client, patience_s)
        cpu = cpu_before, cluster.cpu_s()
        nodes = [*cluster.scratch.node_ids, *cluster.shard_pids]
        used_s, full_mb = _cluster.used_s(*cpu), cluster.rss_mb()
        grown_mb = {
            node: round(full_mb[node] - empty_mb[node], 1) for node in nodes if node in full_mb
        }
        found = {
            **timing,
            "job_get_ms": summary(probe.taken_ms),
            "elections": (await cluster.leader(client))[1] - term,
            "longest_stall_ms": cluster.longest_stalls_ms(),
            "node_cpu_us_per_run": round(sum(used_s[node] for node in nodes) * 1e6 / options.jobs),
            "node_bytes_per_job": round(max(grown_mb.values()) * 1e6 / options.jobs),
            "grown_mb": grown_mb,
        }
        starts = cluster.stop_workers()
        measured = [start for start in starts if start.due_time_s >= due_s]
        found |= _load.drained(measured, ended_s - due_s, cpu)
        # History keeps all firings but the first, for which the workers' records stand in.
        checked = await check_runs(client, max(options.jobs, runs - options.jobs), starts)
        checked["lost"] = checked["lost"] or runs - len({start.run for start in starts})
    return found | checked


async def prepare(
    cluster: Cluster,
    client: AsyncClient,
    workload: Workload,
    options: argparse.Namespace,
    *,
    probes: bool = False,
) -> None:
    """Starts the herd's workers, and stores its limits and calendars."""
    other_workers = len(cluster.workers)
    leader, _ = await cluster.leader(client)
    count = options.sessions or options.workers
    queues = [workload.queues_of(number, count) for number in range(count)]
    for number in range(min(count, options.workers)):
        cluster.start_worker(
            max(1, options.slots // count),
            queues=queues[number :: options.workers],
            handlers=workload.handler_names(),
            traits=sorted(workload.traits),
            leader=leader if options.sessions else "",
            probes=probes,
        )
    await _concurrently(map(client.set_queue, workload.limits()), 50)
    await _concurrently(map(client.apply_calendar, workload.calendars()), 10)
    await cluster.until_workers(client, other_workers + count)


async def store_jobs(
    cluster: Cluster,
    client: AsyncClient,
    workload: Workload,
    options: argparse.Namespace,
    extra_jobs: Callable[[int], Sequence[Job]] = lambda due_s: (),
) -> tuple[int, dict[str, float]]:
    """Stores and archives the jobs. Returns the last due time, and the seconds used and left over.

    Args:
        extra_jobs: given the first due time, returns jobs to spread evenly among the workload's.
    """

    async def store(jobs: Iterator[Job]) -> float:
        began_s, size = time.monotonic(), AGED_BATCH if "aged" in workload.traits else 5_000
        batches = iter(lambda: list(islice(jobs, size)), [])
        # A dependant must be stored after the job that it follows.
        at_once = 1 if "dependants" in workload.traits else 4
        await _concurrently((_load.store(client, batch) for batch in batches), at_once)
        return time.monotonic() - began_s

    allowed_s = options.store_s
    if not allowed_s:
        sample = min(options.jobs, max(SAMPLE_JOBS, options.jobs // 50))
        sample_s = await store(workload.jobs(sample, [int(time.time()) + _load.NOT_YET_S]))
        allowed_s = options.margin * (1 + sample_s * options.jobs / sample)
        if cluster.has_archive:
            allowed_s = ARCHIVE_FACTOR * allowed_s + ARCHIVE_WAIT_S
    first_s = int(time.time() + allowed_s) + 2
    minutes_apart = 1 + int(options.jitter + options.margin * options.jobs / 6_000) // 60
    due_times_s = [first_s + 60 * minutes_apart * firing for firing in range(options.firings)]
    jobs = workload.jobs(options.jobs, due_times_s)
    if getattr(options, "by_team", False):
        jobs = iter(sorted(jobs, key=lambda job: job.name.partition("/")[0]))
    began_s = time.monotonic()
    await store(_interleaved(jobs, options.jobs, extra_jobs(first_s)))
    await cluster.until_archived(client)  # Otherwise the herd would also pay for the definitions.
    stored_s = time.monotonic() - began_s
    if time.time() > first_s - 0.6:
        raise set_up_late(f"storing the jobs took {stored_s:.0f} s")
    timing = {"stored_s": round(stored_s, 1), "waited_s": round(first_s - time.time(), 1)}
    return due_times_s[-1], timing


def _interleaved(jobs: Iterator[Job], count: int, extra: Sequence[Job]) -> Iterator[Job]:
    for job in extra:
        yield from islice(jobs, count // len(extra))
        yield job
    yield from jobs


def set_up_late(why: str) -> SystemExit:
    print(f"not ready at the due time: {why}; raise --margin or --store-s", file=sys.stderr)
    return SystemExit(EXIT_SET_UP_LATE)


async def _concurrently(calls: Iterable[Awaitable[object]], at_once: int) -> None:
    remaining = iter(calls)

    async def work() -> None:
        for call in remaining:
            await call

    await asyncio.gather(*(work() for _ in range(at_once)))


if __name__ == "__main__":
    main()
