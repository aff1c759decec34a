"""A filled cluster of one version, and what a call costs its client and its nodes."""

import asyncio
import contextlib
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from bench import _cluster
from bench._cluster import Cluster
from bench.fleet.company import ROOT, source_of

APPLICATION = "bench.interfaces.shop"
PATIENCE_S = 1_200
# The kernel counts the nodes' CPU time in steps of 10 ms, so a quick call repeats for this long.
SAMPLE_S = 0.3


class Cost(NamedTuple):
    """Seconds for one call. The nodes include their archive and web processes."""

    wall_s: float
    client_s: float
    nodes_s: float

    @property
    def cpu_s(self) -> float:
        return self.client_s + self.nodes_s

    def __str__(self) -> str:
        return " ".join(f"{1_000 * each:9.1f}" for each in self)


@dataclass(frozen=True)
class Site:
    cluster: Cluster
    version: str  # a commit or a checkout; "" is this one

    def environment(self) -> dict[str, str]:
        scratch = self.cluster.scratch
        own = {"TOCSIN_ENDPOINTS": str(scratch.config)}
        return scratch.client_environment() | source_of(self.version) | own

    def python(self, module: str, *arguments: str, codes: tuple[int, ...] = (0,)) -> bytes:
        """Runs a module of this version. Returns its output, or raises RuntimeError."""
        command = [sys.executable, "-m", module, *arguments]
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=self.environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PATIENCE_S,
            check=False,
        )
        if done.returncode not in codes:
            raise RuntimeError(f"{' '.join(command)} exited {done.returncode}: {done.stderr!r}")
        return done.stdout

    def cost(self, call: Callable[[], object]) -> Cost:
        nodes_s, client_s, began_s = self._nodes_s(), _own_s(), time.monotonic()
        count = 0
        while not count or time.monotonic() < began_s + SAMPLE_S:
            call()
            count += 1
        totals = time.monotonic() - began_s, _own_s() - client_s, self._nodes_s() - nodes_s
        return Cost(*(total / count for total in totals))

    def _nodes_s(self) -> float:
        pids = self.cluster.pids()
        nodes = {node_id: pids[node_id] for node_id in self.cluster.scratch.node_ids}
        return sum(_cluster.tree_cpu_s(nodes).values())

    def start_worker(self) -> None:
        scratch = self.cluster.scratch
        scratch.environment["shop"] = self.environment()
        scratch.start("shop", ["-m", "tocsin", "worker", "run", f"{APPLICATION}:worker"])

    async def settle(self) -> None:
        """Waits until the worker is there, and every run has ended and is archived."""

        async def is_idle() -> bool:
            return await self.cluster.active(client) == 0

        async with self.cluster.client() as client:
            await self.cluster.until_workers(client, 1)
            await _cluster.until("no run is active", is_idle, patience_s=PATIENCE_S, every_s=0.5)
            await self.cluster.until_archived(client, PATIENCE_S)


@contextlib.contextmanager
def filled(version: str, nodes: int, jobs: int, runs: int, folder: Path | None) -> Iterator[Site]:
    """A cluster with the application's worker, its two jobs, and so many other jobs and runs."""
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, source_of(version)):
            cluster = stack.enter_context(_cluster.running(nodes, folder=folder, web=True))
        site = Site(cluster, version)
        site.start_worker()
        site.python("bench.interfaces.fill", str(jobs), str(runs))
        asyncio.run(site.settle())
        yield site


def _own_s() -> float:
    """CPU seconds of this process, and of the commands that it has waited for."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime
