"""Reads of a large archive against the same reads of a small one, taken alternately.

Each size gets a one-node cluster with 250 jobs in 10 namespaces. Runs of the last 80 days, of which
3% failed, are written straight to its archive. Each read picks a random run, job or namespace.

    python -m bench.history [--runs 5000000] [--baseline 50000] [--reads 300]
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import statistics
import tempfile
import time
from collections import defaultdict
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

from bench import _cluster
from bench._cluster import Cluster
from tocsin import AsyncClient, Job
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


def main() -> None:
    options = _cluster.parser(__doc__, runs=5_000_000, baseline=50_000, reads=300).parse_args()
    _cluster.report(asyncio.run(measure(options)), as_json=options.json)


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
