"""Reads of a large archive against the same reads of a small one, taken alternately.

Each size gets a one-node cluster with 250 jobs in 10 namespaces. Runs of the last 80 days, of which
3% failed, are written straight to its archive. Each read picks a random run, job or namespace.

    python -m bench.history [--runs 5000000] [--baseline 50000] [--reads 300]

With `--against`, it instead compares searches with those of another commit. A node of that commit
runs each job once, and both versions then serve a copy of its data. `--folder` keeps the data for
the next call. Exits with 1 if a search of this version misses a run.

    python -m bench.history --against COMMIT [--jobs 300000] [--folder DIR]
"""

import argparse
import asyncio
import contextlib
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

from bench import _cluster
from bench._cluster import Cluster
from tocsin import ArchiveReach, AsyncClient, Context, Job, Worker
from tocsin.v1.run_pb2 import ListRunsRequest
from tocsin_node import config
from tocsin_node.archive import writing
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import Batch, RunGroup, Source
from tocsin_node.core import model

JOBS = [f"team{number % 10}/j{number}" for number in range(250)]
PERIOD_MS = 80 * model.DAY_MS
FAILS_EVERY = 33
BATCH_RUNS = 100_000
PAGE_RUNS = 100
ROUNDS = 10
READS = "get", "job_page", "team_failures", "all_page"

TEAMS, OWNERS, PAIRS = 2_000, 5_000, 5
JOBS_AT_ONCE = 10_000
PATIENCE_S = 900.0
# Each filter, and which jobs it finds. The second is what the dashboard sends for a word.
SEARCHES: dict[str, tuple[str, Callable[[int], bool]]] = {
    "by_label": ("label.owner=o77", lambda number: number % OWNERS == 77),
    "by_name": ("text=job-12345 delivery=false", lambda number: str(number).startswith("12345")),
}


def main() -> None:
    parser = _cluster.parser(__doc__, runs=5_000_000, baseline=50_000, reads=300, jobs=300_000)
    parser.add_argument("--against", metavar="COMMIT", help="compare searches with this commit")
    options = parser.parse_args()
    results = asyncio.run(compare(options) if options.against else measure(options))
    _cluster.report(results, as_json=options.json)


async def measure(options: argparse.Namespace) -> dict[str, Any]:
    cpu_s = defaultdict[tuple[str, int], float](float)
    nodes, times_ms = {}, defaultdict[tuple[str, int], list[float]](list)
    async with contextlib.AsyncExitStack() as stack:
        for size in options.baseline, options.runs:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            cluster = Cluster(folder, 1, "archive: {enabled: true}\n")
            stack.callback(cluster.scratch.stop)
            cluster.start()
            client = await stack.enter_async_context(cluster.client())
            nodes[size] = cluster, client
            jobs = [await client.create_job(Job(name=name, handler="noop")) for name in JOBS]
            assert [change async for change in client.job_history(JOBS[-1])]
            archive = config.load(cluster.scratch.config).archive_dir("n1")
            await asyncio.to_thread(fill, archive, jobs, size)
        for _, kind, size in product(range(ROUNDS), READS, nodes):
            cluster, client = nodes[size]
            cpu_s[kind, size] -= cluster.cpu_s()["n1"]
            for _ in range(options.reads // ROUNDS):
                began_s = time.perf_counter()
                await read(client, kind, size)
                times_ms[kind, size].append((time.perf_counter() - began_s) * 1_000)
            cpu_s[kind, size] += cluster.cpu_s()["n1"]
    results = {}
    for kind in READS:
        few, many = (statistics.median(times_ms[kind, size]) for size in nodes)
        figures = {"baseline_ms": few, "ms": many, "ratio": many / few}
        for name, size in zip(("baseline_cpu_ms", "cpu_ms"), nodes, strict=True):
            figures[name] = cpu_s[kind, size] * 1_000 / len(times_ms[kind, size])
        results[kind] = {name: round(value, 2) for name, value in figures.items()}
    return results


async def read(client: AsyncClient, kind: str, size: int) -> None:
    job = random.choice(JOBS)
    if kind == "get":
        name = f"{job}/manual-{random.randrange(size // len(JOBS)):08}"
        assert (await client.get_run(name, with_archived=True)).archived
        return
    request = ListRunsRequest(
        parent={"job_page": job, "team_failures": job.partition("/")[0]}.get(kind, ""),
        filter="state=FAILED" if kind == "team_failures" else "",
        page_size=PAGE_RUNS,
        with_archived=True,
    )
    page = await client._pool.call(lambda s: s.runs.ListRuns, request, within=client.timeout)
    assert len(page.runs) == PAGE_RUNS, page.reach


async def compare(options: argparse.Namespace) -> dict[str, Any]:
    async with contextlib.AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        older = await asyncio.to_thread(check_out, options.against, scratch)
        settings = (
            f"archive: {{enabled: true}}\nlimits: {{finished_runs: {options.jobs * 5 // 6}}}\n"
        )

        async def start(name: str, environment: dict[str, str]) -> tuple[Cluster, AsyncClient]:
            cluster = Cluster(scratch / name, 1, settings)
            cluster.scratch.environment["n1"] = _cluster.COMPILED | environment
            stack.callback(cluster.scratch.stop)
            if aged.exists():
                await asyncio.to_thread(shutil.copytree, aged, scratch / name / "data")
            cluster.start()
            return cluster, await stack.enter_async_context(cluster.client(PATIENCE_S))

        aged = (options.folder or scratch) / f"{options.against}-{options.jobs}"
        if not aged.exists():
            cluster, client = await start("aging", older)
            await age(cluster, client, options.jobs)
            cluster.scratch.stop()
            await asyncio.to_thread(shutil.move, scratch / "aging/data", aged)
        nodes = {"baseline_": await start("older", older), "": await start("this", {})}
        for cluster, client in nodes.values():
            await client.get_job("t0/job-0")
            await cluster.until_archived(client, PATIENCE_S)
        results = {}
        for kind, (terms, finds) in SEARCHES.items():
            figures = defaultdict[str, list[float]](list)
            for _, (side, node) in product(range(PAIRS), nodes.items()):
                for name, value in (await search(*node, terms)).items():
                    figures[side + name].append(value)
            if set(figures["found"]) != {expected := sum(map(finds, range(options.jobs)))}:
                raise SystemExit(f"{terms} found {figures['found']} of {expected} runs")
            for unit in "ms", "cpu_ms":
                pairs = zip(figures[unit], figures[f"baseline_{unit}"], strict=True)
                figures[f"{unit}_ratio"] = [new / max(old, 1) for new, old in pairs]
            results[kind] = {k: round(statistics.median(v), 3) for k, v in figures.items()}
        return results


def check_out(commit: str, folder: Path) -> dict[str, str]:
    """Returns the environment in which a process runs the commit's code."""
    packed = subprocess.check_output(["git", "archive", commit, "client", "node"])
    subprocess.run(["tar", "-x", "-C", folder], input=packed, check=True)
    return {"PYTHONPATH": f"{folder}/client:{folder}/node"}


async def age(cluster: Cluster, client: AsyncClient, count: int) -> None:
    async def work(ctx: Context, account: int) -> dict[str, object]:
        return {"account": account, "note": "x" * 150}

    async def is_idle() -> bool:
        return await cluster.active(client) == 0

    worker = Worker(str(cluster.scratch.config), slots=2_000)
    worker.add_handler("work", work)
    serving = asyncio.create_task(worker.serve())
    for start in range(0, count, JOBS_AT_ONCE):
        jobs = [
            Job(
                name=f"t{number % TEAMS}/job-{number}",
                handler="work",
                payload=Job.json(account=number),
                labels={"owner": f"o{number % OWNERS}"},
            )
            for number in range(start, min(count, start + JOBS_AT_ONCE))
        ]
        assert all(each.ok for each in await client.apply_jobs(jobs))
        assert not (await client.trigger_many(job.name for job in jobs)).refused
        await _cluster.until("the runs end", is_idle, patience_s=PATIENCE_S)
    await cluster.until_archived(client, PATIENCE_S)
    serving.cancel()
    await asyncio.wait([serving])


async def search(cluster: Cluster, client: AsyncClient, terms: str) -> dict[str, float]:
    reaches: list[ArchiveReach] = []
    cpu_s, began_s = cluster.cpu_s()["n1"], time.perf_counter()
    found = client.list_runs(filter=terms, with_archived=True, on_reach=reaches.append)
    return {
        "found": len([run async for run in found]),
        "ms": (time.perf_counter() - began_s) * 1_000,
        "cpu_ms": (cluster.cpu_s()["n1"] - cpu_s) * 1_000,
        "warnings": sum(bool(each.problem) for each in reaches),
    }


def fill(folder: Path, jobs: list[Job], size: int) -> None:
    rounds, spec = size // len(jobs), model.JobSpec("noop")
    first_ms, records = int(time.time() * 1_000) - PERIOD_MS, []
    with contextlib.closing(Database(folder)) as database:
        for turn in range(rounds):
            time_ms = first_ms + turn * PERIOD_MS // rounds
            origin = model.Origin(model.Cause.TRIGGER, None, time_ms, time_ms, turn)
            stages = [_ended(state, time_ms, turn) for state in ("SUCCEEDED", "FAILED")]
            for number, job in enumerate(jobs, start=turn):
                name, stage = f"{job.name}/manual-{turn:08}", stages[number % FAILS_EVERY == 0]
                run = model.Run(name, job.name, job.uid, job.etag, origin, stage, spec, b"x" * 40)
                records.append(msgspec.msgpack.encode(run))
            if len(records) >= BATCH_RUNS or turn == rounds - 1:
                writing.write(database, Batch(runs=[RunGroup(Source(), records)]))
                records = []


def _ended(state: str, time_ms: int, index: int) -> model.RunProgress:
    attempt = model.Attempt(1, "w1", index, time_ms, time_ms + 50, model.AttemptOutcome(state))
    return model.RunProgress(
        index, model.RunState(state), attempts=(attempt,), end_time_ms=time_ms + 50, end_index=index
    )


if __name__ == "__main__":
    main()
