"""What killed and frozen workers cost the runs that they hold, judged by the calls of the handler.

Two workers with default options serve a backlog of short runs, and are restarted when they die.

    python -m bench.crashes [kill freeze crash] [--runs 2000] [--faults 8] [--against VERSION]

Exits 1 if a run is lost, or called too often. bench/README.md describes the faults and fields.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from pathlib import Path

from bench._cluster import Cluster, until
from bench._crashing import SIGNALS
from bench.fleet.company import source_of
from tocsin import AsyncClient, Job, RetryPolicy, Run, RunState, Trigger

JOB = "default/work"
WORKERS = "w1", "w2"
ATTEMPTS = 3  # the default
LEASE_S = 3
FROZEN_S = LEASE_S + 2
BATCH = 1_000
PATIENCE_S = 600
WRONG = "lost", "called_too_often"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("kinds", nargs="*", choices=list(SIGNALS), help="default: all")
    add("--runs", type=int, default=2_000)
    add("--faults", type=int, default=8, help="how many of the runs cause the fault")
    add("--backoff", type=float, default=10, help="seconds before the first retry")
    add("--rounds", type=int, default=3)
    add("--nodes", type=int, default=3)
    add("--against", metavar="VERSION", help="a commit or checkout to alternate with")
    options = parser.parse_args()
    if min(options.faults, options.backoff, options.rounds, options.nodes) <= 0:
        parser.error("--faults, --backoff, --rounds and --nodes must be positive")
    if options.runs < 2 * options.faults:
        parser.error("--runs must be at least twice --faults")
    totals = asyncio.run(compare(options))
    print(json.dumps(totals))
    sys.exit(any(counts[name] for counts in totals.values() for name in WRONG))


async def compare(options: argparse.Namespace) -> dict[str, Counter[str]]:
    """Returns the totals of all rounds, for each fault and version."""
    versions = {"this": ""} | ({"other": options.against} if options.against else {})
    totals: dict[str, Counter[str]] = {}
    for _, kind, name in itertools.product(
        range(options.rounds), options.kinds or SIGNALS, versions
    ):
        async with running(options.nodes, versions[name]) as trial:
            found = await trial.measure(kind, options.runs, options.faults, options.backoff)
        print(f"{kind}, {name}: {json.dumps(found)}", file=sys.stderr, flush=True)
        totals.setdefault(f"{kind}, {name}", Counter()).update(found)
    return totals


@contextlib.asynccontextmanager
async def running(nodes: int, version: str = "") -> AsyncIterator[Trial]:
    """Starts the nodes and workers of a commit or checkout; "" is this one."""
    with tempfile.TemporaryDirectory(prefix="tocsin-bench-") as folder:
        cluster = Cluster(Path(folder), nodes, "limits: {runs_per_job: 100000}\n", archive=False)
        names = *cluster.scratch.node_ids, *WORKERS
        cluster.scratch.environment |= dict.fromkeys(names, source_of(version))
        try:
            cluster.start()
            async with cluster.client() as client:
                await cluster.leader(client)
                yield Trial(cluster, client)
        finally:
            cluster.scratch.stop()


class Trial:
    """A cluster and its workers, for one backlog. After a fault, it would prefetch no more."""

    def __init__(self, cluster: Cluster, client: AsyncClient) -> None:
        self._cluster = cluster
        self._client = client
        self._scratch = cluster.scratch
        self._calls = cluster.scratch.folder / "calls"
        self._calls.touch()
        self._thaw_times: dict[str, float] = {}  # by worker

    async def measure(self, kind: str, runs: int, faults: int, backoff_s: float) -> dict[str, int]:
        """Runs a backlog in which `faults` evenly spaced runs cause the fault."""
        client = self._client
        # Jobs take turns, so a job of their own would start the faulty runs first.
        await client.apply_jobs([_job(backoff_s)])
        places = {number * runs // (faults + 1) for number in range(1, faults + 1)}
        kinds = (kind if at in places else "" for at in range(runs))
        triggers = (Trigger(JOB, args={"fault": each}) for each in kinds)
        await client.pause_queue("default")
        names: list[str] = []
        for batch in itertools.batched(triggers, BATCH, strict=False):
            names += (run.name for run in await client.trigger_many(batch))
        await until("the workers are ready", self._are_ready)
        await client.resume_queue("default")
        await until("every run has ended", self._has_ended, patience_s=PATIENCE_S, every_s=0.1)
        ended = [run async for run in client.list_runs()]
        rows = map(str.split, self._calls.read_text().splitlines())
        calls = [(run, int(attempt)) for run, attempt in rows]
        return _outcomes(ended, calls, runs, faulty={names[at] for at in places})

    async def _are_ready(self) -> bool:
        self._supervise()
        return len(await self._client.list_workers()) == len(WORKERS)

    async def _has_ended(self) -> bool:
        self._supervise()
        return await self._cluster.active(self._client) == 0

    def _supervise(self) -> None:
        """Starts the workers that are not running, and thaws those that have been frozen enough."""
        scratch, now = self._scratch, time.monotonic()
        command = ["-m", "bench._crashing", str(scratch.config), str(scratch.folder)]
        for name in WORKERS:
            if name not in scratch.processes or name in scratch.dead():
                scratch.start(name, command)
            elif _is_frozen(scratch.processes[name].pid):
                thaw_time = self._thaw_times.setdefault(name, now + FROZEN_S)
                if now >= thaw_time:
                    del self._thaw_times[name]
                    scratch.signal(name, signal.SIGCONT)


def _job(backoff_s: float) -> Job:
    return Job(
        name=JOB,
        handler="work",
        overlap_policy="ALLOW",
        lease_duration=timedelta(seconds=LEASE_S),
        retry_policy=RetryPolicy(initial_backoff=timedelta(seconds=backoff_s)),
    )


def _is_frozen(pid: int) -> bool:
    state, *_ = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return state == "T"


def _outcomes(
    runs: Sequence[Run], calls: Sequence[tuple[str, int]], count: int, *, faulty: set[str]
) -> dict[str, int]:
    """Compares the records of `count` runs with the run and attempt of each call."""
    called, by_run = set(calls), Counter(run for run, _ in calls)
    succeeded = [run for run in runs if run.state is RunState.SUCCEEDED and by_run[run.name]]
    failed = [run for run in runs if run.state is RunState.FAILED and run.attempt_count == ATTEMPTS]
    plain = [run for run in runs if run.name not in faulty]
    uncalled = Counter(
        attempt
        for run in runs
        for attempt in range(1, run.attempt_count + 1)
        if (run.name, attempt) not in called
    )
    return {
        "runs": count,
        "lost": count - len(succeeded) - len(failed),
        "called_too_often": sum(by_run[run.name] > ATTEMPTS for run in runs),
        "failed": sum(run.state is RunState.FAILED for run in plain),
        "failed_uncalled": sum(not by_run[run.name] for run in failed),
        "called_again": sum(by_run[run.name] > 1 for run in plain),
        "uncalled_first_attempts": uncalled[1],
        "uncalled_retries": uncalled.total() - uncalled[1],
    }


if __name__ == "__main__":
    main()
