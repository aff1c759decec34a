"""What ordinary jobs cost: plain functions, commands and HTTP requests that are due in one second.

The cluster uses TLS and tokens, and stores run logs. A shape is KIND:WORKERSxSLOTS. Each round runs
every shape on a new cluster, and the same work without Tocsin. With `--against`, it also runs them
on the Tocsin of another commit or checkout, in turns. bench/README.md explains the output.

    python -m bench.ordinary [SHAPE ...] [--jobs 2000] [--rounds 3] [--against VERSION] [--json]
"""

import argparse
import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from typing import Any

from bench import _access, _cluster, _load, _ordinary
from bench._cluster import COMPILED, Cluster, tree_cpu_s, until, used_s
from bench.fleet.company import source_of
from tests.support.http_site import self_signed
from tocsin import AsyncClient, At, Job, Run, RunState
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.runtime.ports import free_ports

SHAPES = ("function:1x8", "function:10x8", "command:1x8", "http:1x8", "http:1x200", "https:1x8")
SHAPES += ("reuse:1x8", "logs:1x8", "slow:1x8", "2ms:1x8")
TEAMS = 50
SLOW_SHARE = 10  # `slow` runs this many times fewer jobs
LEAD_S = 6.5
STORED_PER_S = 2_500  # a lower bound for the jobs that are stored and archived in a second
STARTED_CORES = 0.5  # below this, the processes have finished starting
QUIET_CORES = 0.08  # within this of the idle load, the uploads of logs have ended
SAMPLE_S = 0.5
LOGS = {"logs": b"done\n", "command": b"hi\n"}
LOGS_CHECKED = 20
_SHAPE = re.compile(r"(function|2ms|50ms|logs|command|https?|reuse|slow):([1-9]\d?)x([1-9]\d{0,3})")

Rounds = dict[str, list[dict[str, float]]]  # the figures of each round, for "this" and "other"


def main() -> None:
    parser = _cluster.parser(__doc__, jobs=2_000, rounds=3)
    parser.add_argument("shapes", nargs="*", default=SHAPES, metavar="SHAPE")
    parser.add_argument("--against", metavar="VERSION", help="a commit or checkout to compare with")
    parser.add_argument("--once", action="store_true", help="only one measurement of one shape")
    options = parser.parse_args()
    if min(options.jobs, options.rounds) < 1 or not all(map(_SHAPE.fullmatch, options.shapes)):
        parser.error("counts must be at least 1, and a shape looks like http:1x8")
    if options.once:
        _cluster.run("ordinary", options, measure, secured=True, web=True)
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    found: dict[str, Any] = {"bench": "ordinary", "jobs": options.jobs, **_cluster.surroundings()}
    found |= {"archive": options.archive, "https_key_exchange": _ordinary.CURVE}
    results = _rounds(options)
    for shape in options.shapes:
        found[shape] = _summary(results[shape])
        silent = shape.replace("logs:", "function:")
        if silent != shape and silent in results:
            pairs = zip(results[shape]["this"], results[silent]["this"], strict=True)
            ratios = [logs["runs_per_s"] / plain["runs_per_s"] for logs, plain in pairs]
            found[f"{shape}_rate_to_silent"] = _cluster.spread(ratios)
    _cluster.report(found, as_json=options.json)


def _rounds(options: argparse.Namespace) -> dict[str, Rounds]:
    """The results of each shape. Every other round reverses the order, to cancel drift."""
    versions = {"this": ""}
    if options.against:
        versions["other"] = options.against
    results = {shape: {name: [] for name in versions} for shape in options.shapes}
    turns = [(shape, name) for shape in results for name in versions]
    sizes = options.jobs, options.nodes
    for number in range(options.rounds):
        for shape, name in reversed(turns) if number % 2 else turns:
            figures = run_once(shape, *sizes, versions[name], archive=options.archive)
            results[shape][name].append(figures)
            print(f"{shape}, {name}: {json.dumps(figures)}", file=sys.stderr, flush=True)
    return results


def _summary(results: Rounds) -> dict[str, Any]:
    medians = {
        name: {figure: median(each[figure] for each in rounds) for figure in rounds[0]}
        for name, rounds in results.items()
    }
    if "other" not in results:
        return medians["this"]
    pairs = list(zip(results["this"], results["other"], strict=True))
    ratios = {
        name: _cluster.spread([this[figure] / other[figure] for this, other in pairs])
        for name, figure in (("rate_ratio", "runs_per_s"), ("overhead_ratio", "overhead_us"))
    }
    return medians | ratios


def run_once(
    shape: str,
    jobs: int,
    nodes: int = 3,
    version: str = "",
    *,
    archive: bool = True,
) -> dict[str, float]:
    """Measures one shape in a process of its own, with the Tocsin of a commit or checkout."""
    options = [shape, f"--jobs={jobs}", f"--nodes={nodes}", "--once", "--json"]
    options.append("--archive" if archive else "--no-archive")
    # On a signal, `subprocess.run` would kill it before it has stopped its nodes.
    command = [sys.executable, "-m", "bench.ordinary", *options]
    environment = os.environ | source_of(version)
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as run:
        output, _ = run.communicate()
    if run.returncode:
        raise RuntimeError(f"bench.ordinary failed for {shape}")
    return dict(json.loads(output)["figures"])


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    kind, workers, slots = re.split("[:x]", options.shapes[0])
    count = max(1, options.jobs // SLOW_SHARE) if kind == "slow" else options.jobs
    scratch, (port,) = cluster.scratch, free_ports(1)
    pem, _ = self_signed(scratch.folder)
    secure = [str(pem)] if kind in ("https", "reuse") else []
    url = f"{'https' if secure else 'http'}://127.0.0.1:{port}/"
    scratch.start("site", ["-m", "bench._ordinary", "site", str(port), *secure])
    async with cluster.client() as client:
        await cluster.leader(client)
        await _access.onboard(scratch, client, *(f"t{team}" for team in range(TEAMS)))
        for number in range(int(workers)):
            cluster.workers.append(name := f"w{number + 1}")
            scratch.environment[name] = COMPILED
            scratch.start(name, _worker_command(kind, str(scratch.config), slots, pem))
        await cluster.until_workers(client, int(workers))
        await _until_below(cluster, STARTED_CORES)
        due = datetime.fromtimestamp(int(time.time() + LEAD_S + count / STORED_PER_S), UTC)
        await _load.store(client, [_job(kind, number, due, url) for number in range(count)])
        await cluster.until_archived(client)
        if time.time() > due.timestamp() - 0.3 - SAMPLE_S:
            raise RuntimeError(f"storing {count} jobs took too long; they are due already")
        leader, _ = await cluster.leader(client)
        await asyncio.sleep(due.timestamp() - 0.2 - SAMPLE_S - time.time())
        idle_cores = await _busy_cores(cluster)
        await asyncio.sleep(due.timestamp() - 0.1 - time.time())
        before = tree_cpu_s(cluster.pids())
        await _until_finished(cluster, client, count)
        await cluster.until_archived(client)
        await _until_below(cluster, idle_cores + QUIET_CORES)
        used = used_s(before, tree_cpu_s(cluster.pids()))
        runs = [run async for run in client.list_runs()]
        await _check(client, kind, runs, count)
        took_s = (max(run.end_time for run in runs if run.end_time) - due).total_seconds()
        figures = {"runs_per_s": round(count / took_s), **_cpu_us(used, leader, count)}
        if kind == "slow":
            busy_s = [(await client.get_run(run.name)).result for run in runs]
            figures["busy_percent"] = _busy_percent(runs, busy_s, due, int(workers) * int(slots))
    bare_us = 0 if kind == "slow" else _bare_us(cluster, kind, str(count), slots, url, str(pem))
    return {"figures": {**figures, "bare_us": bare_us, "overhead_us": figures["all_us"] - bare_us}}


def _worker_command(kind: str, config: str, slots: str, pem: Path) -> list[str]:
    if kind in ("function", "logs", "slow", *_ordinary.SLEEPS_S):
        return ["-m", "bench._ordinary", "worker", config, slots]
    http = ["http", "--allow-network", "127.0.0.1/32", "--ca", str(pem)]
    if kind == "reuse":
        http.append("--reuse-connections")
    which = ["shell"] if kind == "command" else http
    return ["-m", "tocsin", "-c", config, "worker", *which, "--slots", slots]


def _job(kind: str, number: int, due: datetime, url: str) -> Job:
    if kind == "command":
        handler, payload = "shell", ShellPayload(_ordinary.COMMAND).to_json_bytes()
    elif kind in ("http", "https", "reuse"):
        handler, payload = "http", HttpPayload(url=url).to_json_bytes()
    else:
        handler, payload = kind, json.dumps({"number": number} if kind == "slow" else {}).encode()
    name = f"t{number % TEAMS}/j{number}"
    return Job(name=name, handler=handler, payload=payload, schedules=(At(due),))


async def _until_finished(cluster: Cluster, client: AsyncClient, count: int) -> None:
    async def none_active() -> bool:
        return await cluster.active(client) == 0

    await asyncio.sleep(1)  # until the jobs have fired
    await until("no run is active", none_active, patience_s=60 + count / 10, every_s=0.5)


async def _busy_cores(cluster: Cluster) -> float:
    before = tree_cpu_s(cluster.pids())
    await asyncio.sleep(SAMPLE_S)
    return sum(used_s(before, tree_cpu_s(cluster.pids())).values()) / SAMPLE_S


async def _until_below(cluster: Cluster, cores: float) -> None:
    async def is_quiet() -> bool:
        return await _busy_cores(cluster) < cores

    await until("the cluster is idle", is_quiet, patience_s=600, every_s=0)


async def _check(client: AsyncClient, kind: str, runs: list[Run], count: int) -> None:
    """Raises RuntimeError unless every run succeeded at once, and a sample has its logs."""
    outcomes = Counter((run.state, run.attempt_count) for run in runs)
    if outcomes != {(RunState.SUCCEEDED, 1): count}:
        raise RuntimeError(f"not every run succeeded at its first attempt: {outcomes}")
    for run in runs[:: max(1, count // LOGS_CHECKED)] if kind in LOGS else ():
        log = b"".join([bytes(chunk) async for chunk in client.read_log(run.name)])
        if not log.endswith(LOGS[kind]):
            raise RuntimeError(f"the log of {run.name} is {log!r}")


def _cpu_us(used: dict[str, float], leader: str, count: int) -> dict[str, float]:
    """CPU per run. A node includes its web process, and a worker the commands that it ran."""
    parts = {
        "all_us": used.values(),
        "leader_us": [used[leader]],
        "followers_us": [s for name, s in used.items() if name[0] == "n" and name != leader],
        "workers_us": [s for name, s in used.items() if name[0] == "w"],
    }
    return {name: round(sum(seconds) * 1e6 / count) for name, seconds in parts.items()}


def _busy_percent(runs: list[Run], results: list[bytes], due: datetime, slots: int) -> float:
    """The share of the slots' time that handlers used, until the last run of the backlog began."""
    began = [run.attempts[0].start_time for run in runs]
    backlog_s = (max(began) - due).total_seconds()
    busy_s = sum(
        min(float(result), backlog_s - (start - due).total_seconds())
        for start, result in zip(began, results, strict=True)
    )
    return round(100 * busy_s / (slots * backlog_s), 1)


def _bare_us(cluster: Cluster, kind: str, count: str, *more: str) -> int:
    """CPU for the same work without Tocsin, with that of the HTTP server."""
    site = {"site": cluster.pids()["site"]}
    before = tree_cpu_s(site)
    command = [sys.executable, "-m", "bench._ordinary", "bare", kind, count, *more]
    own_s = float(subprocess.run(command, capture_output=True, check=True).stdout)
    return round((own_s + used_s(before, tree_cpu_s(site))["site"]) * 1e6 / int(count))


if __name__ == "__main__":
    main()
