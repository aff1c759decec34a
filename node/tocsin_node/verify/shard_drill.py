"""A drill on a secured cluster with shards: its processes, and the evidence from all shards."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import product
from pathlib import Path

from tocsin import AsyncClient
from tocsin._platform.process import processes
from tocsin._transport.addresses import split_address
from tocsin._transport.directory import pinned
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.config import load
from tocsin_node.core.model import namespace_of
from tocsin_node.core.sharding import HOME
from tocsin_node.runtime.ports import free_offset, free_ports
from tocsin_node.verify.balancer import Balancer
from tocsin_node.verify.cluster import Cluster, api_addresses
from tocsin_node.verify.drill import Drill, Planned, Scenario
from tocsin_node.verify.history import History, JobFacts, Replicas
from tocsin_node.verify.load import CALL_WITHIN_S, Load
from tocsin_node.verify.relay import Relay, Route
from tocsin_node.verify.replicas import final_states, read_digest
from tocsin_node.verify.target import boottime_ms

SLOWER = 5  # slows each namespace's clients, because there are several sets of them


def shard_pids(supervisor_pid: int) -> dict[int, int]:
    """The process ids of a node's running shards, by shard."""
    found = {}
    for process in processes():
        if process.parent == supervisor_pid:
            with contextlib.suppress(OSError, ValueError):
                arguments = Path(f"/proc/{process.pid}/cmdline").read_bytes().split(b"\0")
                found[int(arguments[arguments.index(b"--shard") + 1])] = process.pid
    return found


class ShardCluster(Cluster):
    """It starts with home alone, and has a load balancer in front of home's API ports."""

    def __init__(self, folder: Path, node_ids: Sequence[str], settings: str) -> None:
        super().__init__(folder, node_ids, settings, secured=True)
        self.balancer = Balancer(*free_ports(2))
        self.balanced_workers: set[str] = set()
        first, *others = (split_address(each)[1] for each in api_addresses(self).values())
        route = Route("clients", "home", self.balancer.port, first, others)
        self.relay = Relay([route], folder / "balancer.log")

    def connect(self, *, balanced: bool) -> AsyncClient:
        endpoints = self.balancer.pool(self.credentials) if balanced else self.address
        return AsyncClient(endpoints, timeout=CALL_WITHIN_S, credentials=self.credentials)

    def worker_arguments(self, worker: str, slots: int) -> list[str]:
        arguments = super().worker_arguments(worker, slots)
        return [*arguments, str(self.balancer)] if worker in self.balanced_workers else arguments

    def free_offset(self) -> int:
        addresses = (each for node in load(self.config).nodes for each in node.advertised.values())
        return free_offset([split_address(each)[1] for each in addresses])

    def pids(self, node_id: str) -> dict[int, int]:
        return shard_pids(self.processes[node_id].pid)

    async def shard_leader(self, shard: int) -> str:
        with pinned(shard):
            return await self.leader()

    async def until_whole(self, shards: Sequence[int]) -> None:
        """Waits until every process of these shards has a leader."""
        for shard, node_id in product(shards, self.node_ids):
            with pinned(shard):
                follows = partial(self._follow, [node_id])
                await self.until(f"{node_id} has a leader of shard {shard}", follows, every_s=0.2)

    @contextlib.asynccontextmanager
    async def frozen(self, shard: int) -> AsyncIterator[None]:
        """Stops the shard's process on every node until the block ends."""
        pids = [self.pids(node_id)[shard] for node_id in self.node_ids]
        start_ms = boottime_ms()
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
        await self.until_whole([shard])
        self.record_fault("shard frozen", f"shard {shard}", start_ms)


class ShardDrill(Drill):
    """Its jobs have full names, and each of their namespaces has clients of its own."""

    cluster: ShardCluster
    balanced = False  # whether the first worker and namespace's clients reach only the balancer

    def __init__(
        self, scenario: Scenario, seed: int, folder: Path, say: Callable[[str], None]
    ) -> None:
        super().__init__(scenario, seed, folder, say, namespace="")
        self.shards = [HOME]
        self.owners = dict.fromkeys((namespace_of(job.name) for job in scenario.jobs), HOME)
        if self.balanced:
            self.cluster.balanced_workers.add(self.workers[0])
        # One client for each namespace. While a shard is silent each client keeps reconnecting, and
        # a dozen of them can take all of this process's time on a busy machine.
        connect = self.cluster.connect
        self._loads = [
            Load(
                self.cluster.address,
                seed + number,
                namespace=namespace,
                slower=SLOWER,
                editors=2,
                triggers=1,
                connect=cache(partial(connect, balanced=self.balanced and number == 0)),
            )
            for number, namespace in enumerate(self.owners)
        ]

    @property
    def loads(self) -> Sequence[Load]:
        return self._loads

    def _make_cluster(self, folder: Path) -> ShardCluster:
        node_ids = [f"n{number + 1}" for number in range(self.scenario.nodes)]
        return ShardCluster(folder, node_ids, self.scenario.settings)

    def _full_name(self, planned: Planned) -> str:
        return planned.name

    async def _note_leaders(self) -> None:
        with pinned(HOME):  # otherwise each call would ask every shard
            await super()._note_leaders()

    async def _create_jobs(self) -> None:
        grants = [NamespacePolicy(name=name, queues=[self.cluster.queue]) for name in self.owners]
        await self.cluster.client.apply_access(AccessPolicy(namespaces=grants), merge=True)
        await super()._create_jobs()

    async def _replicas(self, shard: int = HOME) -> Replicas:
        cluster = self.cluster
        folder = cluster.folder / f"shard-{shard}"
        folder.mkdir()
        with pinned(shard):
            read = partial(read_digest, cluster.client, folder)
            return await final_states(read, await cluster.leader(), cluster.node_ids)

    async def _collect(self, jobs: Sequence[JobFacts]) -> History:
        client = self.cluster.client
        audits = {audit.name: audit for audit in await client.audit_jobs()}
        for job in jobs:
            self.expect(job.name in audits, f"the audit leaves out {job.name}")
        for audit in audits.values():
            self.expect(not audit.fault_count, f"the audit of {audit.name} found {audit.faults}")
        owners = await client.locate_namespaces(self.owners)
        self.expect(owners == self.owners, f"the directory is {owners}, expected {self.owners}")
        others = self.shards[1:]
        history = await super()._collect(jobs)
        replicas = await asyncio.gather(*map(self._replicas, others))
        return replace(history, shard_replicas=dict(zip(others, replicas, strict=True)))


class BalancedShardDrill(ShardDrill):
    balanced = True
