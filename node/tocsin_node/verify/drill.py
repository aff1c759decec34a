"""Runs one scenario: starts the cluster and its load, injects faults, and checks the history.

The faults are in scenarios.py and host_faults.py, and the checks in checker.py.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from tocsin import Cron, Every, Job, MisfirePolicy, OverlapPolicy, Run
from tocsin_node.core.model import Schedule, ScheduleKind
from tocsin_node.verify.checker import Broken, Verdict, judge
from tocsin_node.verify.cluster import Cluster
from tocsin_node.verify.figures import Figures, figures
from tocsin_node.verify.history import Bounds, History, JobFacts, Misfire, Overlap, Replicas, Report
from tocsin_node.verify.load import Load
from tocsin_node.verify.replicas import final_states, read_digest
from tocsin_node.verify.target import Target, boottime_ms
from tocsin_node.verify.worker import HANDLER

SLOTS = 16
LEAD_S = 3.0  # from the creation of the jobs to their first nominal time
LEASE_S = 3.0
RETRY_S = 0.5
SETTINGS = f"""\
leases: {{default: {LEASE_S:g}s}}
retry: {{initial: {RETRY_S * 1000:g}ms, max_attempts: 10}}
limits: {{runs_per_job: 100000}}
raft: {{segment: 4MiB, disk_reserve: 1MiB}}
"""
# The limit for a run to finish: a lease, another after a leader change, the retry delay, and 5 s.
DONE_MS = round((2 * LEASE_S + RETRY_S + 5) * 1000)


@dataclass(frozen=True)
class Planned:
    """A job of a drill, and what its handler does.

    Attributes:
        work: arguments of the handler in worker.py.
        group: a concurrency key.
    """

    name: str
    schedule: str = "1s"  # an interval, or a cron expression
    overlap: Overlap = Overlap.QUEUE_ONE
    misfire: Misfire = Misfire.LATEST
    misfire_grace_s: float = 60.0
    work: dict[str, object] = field(default_factory=dict)
    refused_ok: bool = False
    catchup_limit: int = 1000
    limit: int = 0  # maximum concurrent executions of this job, or of its group
    group: str = ""


@dataclass(frozen=True)
class Scenario:
    """The cluster, jobs and faults of one test.

    Attributes:
        script: injects the faults; the drill ends when it returns.
        small_disks: whether the data of each node is on a small file system of its own.
        injectable: the nodes whose wall clock and disk can be manipulated.
        check: extra checks of the history; yields a message for each failure.
        missing: returns why this machine cannot run the scenario, or an empty string.
        seconds: its approximate duration, for ordering drills and estimating the time left.
        drill: the subclass of `Drill` that runs it, if it needs one.
    """

    name: str
    summary: str
    script: Callable[[Drill], Awaitable[None]]
    jobs: Sequence[Planned]
    nodes: int = 3
    workers: int = 2
    relayed: bool = False
    small_disks: bool = False
    injectable: Sequence[str] = ()
    settings: str = SETTINGS
    bounds: Bounds = field(default_factory=lambda: Bounds(done_ms=DONE_MS))
    load: bool = True
    check: Callable[[Drill, History], Iterator[str]] | None = None
    missing: Callable[[], str] | None = None
    seconds: int = 40
    drill: type[Drill] | None = None


@dataclass(frozen=True)
class LeaderSample:
    """The leader at one instant; `node_id` is empty if there was none."""

    time_ms: int
    node_id: str


@dataclass(frozen=True)
class DrillResult:
    """The result of a completed drill."""

    scenario: Scenario
    seed: int
    history: History
    verdict: Verdict
    figures: Figures
    leaders: Sequence[LeaderSample]
    duration_s: float


class Drill:
    """One run of a scenario with one seed."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        folder: Path,
        say: Callable[[str], None],
        namespace: str = "default",
    ) -> None:
        self.scenario = scenario
        self.random = random.Random(f"{scenario.name} {seed}")  # noqa: S311  # a seed
        self.seed = seed
        self.say = say
        self.namespace = namespace
        self.cluster = self._make_cluster(folder)
        self.workers = [f"worker-{number + 1}" for number in range(scenario.workers)]
        self.load = Load(self.cluster.address, seed)
        self.utc_offset_ms = _utc_offset_ms()
        self._offsets: list[tuple[int, int]] = []  # see History.offsets
        self.reports: list[Report] = []
        self.wrong: list[str] = []  # failure messages from `expect`
        self._first_ms = 0
        self._leaders: list[LeaderSample] = []

    # -- for scenario scripts

    @property
    def loads(self) -> Sequence[Load]:
        """The clients of each namespace."""
        return [self.load]

    @staticmethod
    def now_ms() -> int:
        """This machine's CLOCK_BOOTTIME, as in the history."""
        return boottime_ms()

    async def rest(self, seconds: float) -> None:
        """Lets the cluster run undisturbed."""
        await asyncio.sleep(seconds)

    async def settle(self) -> None:
        """Waits until all nodes follow one leader and every worker has a session again."""
        await self.cluster.leader()
        have_sessions = partial(self.cluster.have_sessions, self.workers)
        await self.cluster.until("every worker has reconnected", have_sessions)

    def expect(self, holds: bool, what: str) -> None:
        """Records the failure message `what` unless the condition holds."""
        if not holds:
            self.say(f"check failed: {what}")
            self.wrong.append(what)

    # -- running the drill

    async def run(self) -> DrillResult:
        """Runs the drill and checks its history.

        Raises:
            DrillFailed: it could not be completed.
        """
        began = time.monotonic()
        async with self.cluster.up(self.workers, SLOTS), self._watching():
            await self._create_jobs()
            for load in self.loads if self.scenario.load else ():
                await load.prepare(self.cluster.client)
                load.start()
            await self.rest(LEAD_S + 1)
            await self.scenario.script(self)
            await self.rest(2)
            await asyncio.gather(*(load.stop() for load in self.loads))
            jobs = await self._end()
            history = await self._collect(jobs)
        verdict = judge(history)
        verdict.broken.extend(Broken(self.scenario.name, what) for what in self.wrong)
        if self.scenario.check is not None:
            asked = self.scenario.check(self, history)
            verdict.broken.extend(Broken(self.scenario.name, what) for what in asked)
        return DrillResult(
            self.scenario,
            self.seed,
            history,
            verdict,
            figures(history),
            self._leaders,
            time.monotonic() - began,
        )

    @asynccontextmanager
    async def _watching(self) -> AsyncIterator[None]:
        """Restarts dead workers and samples the leader in the background."""
        tasks = [
            asyncio.create_task(self._restart_dead_workers()),
            asyncio.create_task(self._note_leaders()),
        ]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    def _make_cluster(self, folder: Path) -> Cluster:
        scenario = self.scenario
        return Cluster(
            folder,
            [f"n{number + 1}" for number in range(scenario.nodes)],
            scenario.settings,
            injectable=scenario.injectable,
            relayed=scenario.relayed,
            small_disks=scenario.small_disks,
        )

    def _full_name(self, planned: Planned) -> str:
        return f"{self.namespace}/{planned.name}"

    async def _runs(self) -> list[Run]:
        """Every run of the drill, as the cluster records it in the end."""
        return [run async for run in self.cluster.client.list_runs(self.namespace)]

    async def _create_jobs(self) -> None:
        first = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=LEAD_S + 1)
        self._first_ms = round(first.timestamp() * 1000)
        for planned in self.scenario.jobs:
            await self.cluster.client.create_job(self._job(planned, first))
        for name, process in self.cluster.processes.items():
            self.say(f"{name}: process {process.pid}")

    def _job(self, planned: Planned, first: datetime) -> Job:
        schedule: Cron | Every = (
            Every(planned.schedule, start_time=first)
            if planned.schedule.endswith("s")
            else Cron(planned.schedule, start_time=first)
        )
        work = {"exclusive": planned.overlap is not Overlap.ALLOW} | planned.work
        return Job(
            name=self._full_name(planned),
            handler=HANDLER,
            schedules=[schedule],
            payload=Job.json(**work),
            overlap_policy=OverlapPolicy(planned.overlap.name),
            misfire_policy=MisfirePolicy(planned.misfire.name),
            misfire_grace=timedelta(seconds=planned.misfire_grace_s),
            catchup_limit=planned.catchup_limit,
            max_concurrent_runs=0 if planned.group else planned.limit,
            concurrency_key=planned.group,
            max_concurrent_per_key=planned.limit if planned.group else 0,
        )

    async def _restart_dead_workers(self) -> None:
        """Workers that were killed, or killed themselves, come back after a second."""
        while True:
            for name in self.cluster.dead():
                if name in self.workers:
                    start_ms = boottime_ms()
                    await asyncio.sleep(1)
                    self.cluster.start_drill_worker(name, SLOTS)
                    self.cluster.record_fault("worker died", name, start_ms - 1000)
            await asyncio.sleep(0.2)

    async def _note_leaders(self) -> None:
        """Samples the leader and the wall clock's offset twice a second."""
        while True:
            self._offsets.append((boottime_ms(), _utc_offset_ms()))
            asked = [node for node in self.cluster.node_ids if node not in self.cluster.dead()]
            said = await asyncio.gather(*map(self.cluster.status, asked))
            leading = [s for s in said if s is not None and s.leader_id == s.node_id]
            newest = max(leading, key=lambda status: status.term, default=None)
            self._leaders.append(LeaderSample(boottime_ms(), newest.node_id if newest else ""))
            await asyncio.sleep(0.5)

    async def _end(self) -> list[JobFacts]:
        """Pauses every job, waits for the active runs to end, and reads the ledgers."""
        client, cluster = self.cluster.client, self.cluster
        # Handlers that kill their workers go on doing so until their jobs are paused.
        await cluster.leader()
        until: dict[str, int] = {}
        for planned in self.scenario.jobs:
            name = self._full_name(planned)
            paused = await client.pause_job(name, "verification finished", hold=False)
            assert paused.mark_time is not None, "a job has a mark"
            until[name] = round(paused.mark_time.timestamp() * 1000)

        await self.settle()

        async def all_ended() -> bool:
            return all(run.state.is_final for run in await self._runs())

        await cluster.until("every run has ended", all_ended)
        return [
            replace(
                _facts(name, planned, self._first_ms),
                until_ms=until[name],
                ledger=await client.list_occurrences(name),
            )
            for name, planned in zip(until, self.scenario.jobs, strict=True)
        ]

    async def _replicas(self) -> Replicas:
        cluster = self.cluster
        running = [node for node in cluster.node_ids if node not in cluster.dead()]
        read = partial(read_digest, cluster.client, cluster.folder)
        return await final_states(read, await cluster.leader(), running)

    async def _collect(self, jobs: Sequence[JobFacts]) -> History:
        client = self.cluster.client
        target = Target(self.cluster.target_file)
        try:
            return History(
                utc_offset_ms=self.utc_offset_ms,
                bounds=self.scenario.bounds,
                operations=[each for load in self.loads for each in load.operations],
                executions=target.executions(),
                writes=target.writes(),
                effects=target.effects(),
                reports=self.reports,
                faults=self.cluster.faults,
                jobs=jobs,
                runs=await self._runs(),
                stored={job.name: job.uid async for job in client.list_jobs(self.namespace)},
                offsets=[*self._offsets, (boottime_ms(), _utc_offset_ms())],
                replicas=await self._replicas(),
            )
        finally:
            target.close()


def _utc_offset_ms() -> int:
    """How far this machine's wall clock is ahead of its CLOCK_BOOTTIME."""
    return time.time_ns() // 1_000_000 - boottime_ms()


def _facts(name: str, planned: Planned, first_ms: int) -> JobFacts:
    schedule = (
        Schedule(
            ScheduleKind.EVERY,
            every_ms=int(planned.schedule[:-1]) * 1000,
            start_time_ms=first_ms,
        )
        if planned.schedule.endswith("s")
        else Schedule(ScheduleKind.CRON, cron=planned.schedule, start_time_ms=first_ms)
    )
    return JobFacts(
        name=name,
        schedules=(schedule,),
        after_ms=first_ms - 1,
        until_ms=first_ms,
        ledger=(),
        overlap=planned.overlap,
        misfire=planned.misfire,
        misfire_grace_ms=round(planned.misfire_grace_s * 1000),
        refused_ok=planned.refused_ok,
        limit=planned.limit,
        group=planned.group,
    )
