"""A drill on a cluster that is in use, with canary jobs in their own namespace.

It writes nothing outside that namespace, and injects faults only into its own workers. It deletes
its jobs when it ends, even if it is interrupted. Finished runs stay until the cluster's retention
removes them.
"""

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

from tocsin import ApiError, AsyncClient, Job, RetryPolicy, Run
from tocsin._transport.channel import resolve
from tocsin._transport.cluster_file import endpoints
from tocsin.errors import NotFound
from tocsin_node.runtime.tasks import cancel_and_wait
from tocsin_node.verify.cluster import Cluster, DrillFailed
from tocsin_node.verify.drill import (
    DONE_MS,
    LEASE_S,
    RETRY_S,
    Drill,
    Planned,
    Scenario,
)
from tocsin_node.verify.history import Bounds, Fault, JobFacts, Overlap, Replicas
from tocsin_node.verify.load import Load
from tocsin_node.verify.replicas import final_states, read_index
from tocsin_node.verify.worker import HANDLER

TELL_EVERY_S = 5.0
LOOK_EVERY_S = 0.4
REMOVE_WITHIN_S = 60.0
ANSWER_WITHIN_S = 3.0
SLOWER = 8  # keeps the load light, at about one call of each kind per second
JOBS = (
    Planned("tick", overlap=Overlap.ALLOW),
    Planned("solo", work={"work_ms": 300}),
    Planned("slow", work={"work_ms": 2500, "stubborn": True}),
)


async def addresses(address: str) -> str:
    """The API addresses of all members, as one list, asked from any of them.

    Raises:
        ApiError: nobody answers there.
    """
    async with AsyncClient(address, timeout=ANSWER_WITHIN_S) as client:
        members = (await client.cluster_status()).members
    found = [member.api_address for member in members if member.api_address]
    return ",".join(found) or address


class LiveCluster(Cluster):
    """An existing cluster's nodes, and the drill's own workers."""

    def __init__(self, folder: Path, address: str, queue: str) -> None:
        super().__init__(folder, list(endpoints(address).api), None, address=address)
        self.queue = queue
        file = resolve(address).credentials
        self.credentials = file.path if file else None  # for the workers

    @asynccontextmanager
    async def up(self, workers: Sequence[str], slots: int) -> AsyncIterator[None]:
        """Starts the drill's workers, and stops them on exit."""
        try:
            await self.leader()
            # All jobs in the namespace are deleted at the end, so it must start empty.
            if [job async for job in self.client.list_jobs(self.queue)]:
                raise DrillFailed(f"the namespace {self.queue} has jobs: choose an empty one")
            await self.start_workers(workers, slots)
            yield
        finally:
            self.stop()
            await self.client.close()


class LiveDrill(Drill):
    """The one scenario for a cluster in use.

    Args:
        address: of any node, a list of addresses, or a cluster.yaml.
        namespace: one that nobody else uses; also the name of the queue.
        seconds: how long the canary jobs fire.
    """

    def __init__(  # noqa: PLR0917  # as Drill has them
        self,
        address: str,
        seed: int,
        folder: Path,
        say: Callable[[str], None],
        namespace: str,
        seconds: float,
    ) -> None:
        self._address = address
        self.seconds = seconds
        scenario = Scenario(
            "live",
            f"canary jobs run in {namespace} for {seconds:g} s while their workers are killed and"
            " frozen",
            _script,
            JOBS,
            bounds=Bounds(done_ms=DONE_MS),
        )
        super().__init__(scenario, seed, folder, say, namespace)
        self.workers = [f"{namespace}-{number + 1}" for number in range(scenario.workers)]
        self.ends = 0.0
        like = Job(name="like", handler=HANDLER, **self._ours())  # type: ignore[arg-type]
        self.load = Load(
            address, seed, namespace=namespace, like=like, slower=SLOWER, editors=1, triggers=1
        )
        self._seen: dict[str, Run] = {}

    def _make_cluster(self, folder: Path) -> LiveCluster:
        return LiveCluster(folder, self._address, self.namespace)

    def _job(self, planned: Planned, first: datetime) -> Job:
        return replace(super()._job(planned, first), **self._ours())  # type: ignore[arg-type]

    def _ours(self) -> dict[str, object]:
        """Explicit settings for canary jobs, because the cluster's defaults may differ."""
        retry = RetryPolicy(
            max_attempts=10, initial_backoff=timedelta(seconds=RETRY_S), backoff_multiplier=1
        )
        lease = timedelta(seconds=LEASE_S)
        return {"queue": self.namespace, "lease_duration": lease, "retry_policy": retry}

    @asynccontextmanager
    async def _watching(self) -> AsyncIterator[None]:
        """Also collects runs before they are evicted, prints progress, and cleans up on exit."""
        async with super()._watching():
            tasks = [asyncio.create_task(self._look()), asyncio.create_task(self._tell())]
            try:
                yield
            finally:
                await cancel_and_wait(*tasks)
                self.load.abandon()
                await self._remove()

    async def _look(self) -> None:
        while True:
            with suppress(ApiError):
                await self._runs()
            await asyncio.sleep(LOOK_EVERY_S)

    async def _runs(self) -> list[Run]:
        """Every run seen so far. By default the cluster keeps only the last 20 of each job."""
        async for run in self.cluster.client.list_runs(self.namespace):
            self._seen[run.name] = run
        return list(self._seen.values())

    async def _tell(self) -> None:
        """Prints a progress line every five seconds."""
        while True:
            await asyncio.sleep(TELL_EVERY_S)
            runs = list(self._seen.values())
            done = sum(run.state.is_final for run in runs)
            leader = self._leaders[-1].node_id if self._leaders else ""
            calls = len(self.load.operations)
            left = max(self.ends - time.monotonic(), 0)
            self.say(
                f"leader: {leader or 'none'}; {len(runs)} runs, {done} finished; {calls} calls;"
                f" {left:.0f} s left"
            )

    async def _end(self) -> list[JobFacts]:
        self.cluster.faults.extend(self._changes())
        return await super()._end()

    async def _replicas(self) -> Replicas:
        """Checks only that the reachable nodes catch up; takes no backup of a cluster in use."""
        cluster = self.cluster
        leader = await cluster.leader()
        # The client may know a node by its address rather than its id.
        statuses = await asyncio.gather(*map(cluster.status, cluster.node_ids))
        nodes = {s.node_id: n for n, s in zip(cluster.node_ids, statuses, strict=True) if s}
        if leader not in nodes:
            raise DrillFailed(f"leader {leader} stopped responding")
        read = partial(read_index, cluster.client)
        return await final_states(read, nodes[leader], list(nodes.values()))

    def _changes(self) -> list[Fault]:
        """The observed leader changes, recorded as faults so that their delays are allowed."""
        changes, known = [], None
        for led in self._leaders:
            if known is not None and led.node_id and led.node_id != known.node_id:
                changes.append(Fault("leader changed", led.node_id, known.time_ms, led.time_ms))
            if led.node_id:
                known = led
        return changes

    async def _remove(self) -> None:
        """Deletes every job of the namespace, until there is none.

        Raises:
            DrillFailed: some could not be deleted; names the namespace.
        """
        client = self.cluster.client
        ends = time.monotonic() + REMOVE_WITHIN_S
        while True:
            with suppress(ApiError):
                names = [job.name async for job in client.list_jobs(self.namespace)]
                for name in names:
                    with suppress(NotFound):
                        await client.delete_job(
                            name, cancel_active_runs=True, keep_archived_runs=False
                        )
                if not names:
                    self.say(f"removed everything in {self.namespace}")
                    return
            if time.monotonic() > ends:
                raise DrillFailed(
                    f"could not remove all jobs in namespace {self.namespace}: delete them manually"
                )
            await asyncio.sleep(LOOK_EVERY_S)


async def _script(drill: Drill) -> None:
    """Alternately freezes and kills one of the drill's workers until the time is up."""
    assert isinstance(drill, LiveDrill), "the script of a live drill"
    drill.ends = time.monotonic() + drill.seconds
    freeze = True
    while time.monotonic() < drill.ends:
        await drill.rest(min(4.0, max(drill.ends - time.monotonic(), 0)))
        if drill.ends - time.monotonic() < LEASE_S * 3:
            continue
        worker = drill.random.choice(drill.workers)
        if freeze:
            drill.say(f"freezing test worker {worker} until its leases expire")
            await drill.cluster.freeze(worker, for_s=LEASE_S * 1.7)
        elif worker not in drill.cluster.dead():
            drill.say(f"killing test worker {worker}")
            drill.cluster.signal(worker, signal.SIGKILL)
        freeze = not freeze
        await drill.rest(min(8.0, max(drill.ends - time.monotonic(), 0)))
