"""A secured cluster on loopback, with many teams and their workers.

Team N has the namespace, queue and worker token `tN`, and may also use the queue `common`. The
nodes run on one half of the cores, and the workers on the other.
"""

import asyncio
import contextlib
import itertools
import json
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from bench import _cluster
from bench.fleet import _counts
from tocsin import ApiError, ClusterStatus, Every, Job
from tocsin._platform.process import processes
from tocsin._transport import credentials
from tocsin.access import AccessPolicy, NamespacePolicy, Principal
from tocsin.client._access import generate_token
from tocsin.shards import Shard

ROOT = Path(__file__).resolve().parents[2]
RELEASE = "2506bc0b"  # 0.4.0, the last release whose workers take no pace
PACED_RELEASE = "1fb1fc82"  # 0.6.0, the last release without standbys
STANDBY_RELEASE = "a59e4249"  # 0.8.0, the last release without parked sessions
REAL_PER_PROCESS = 2_500
PER_PROCESS = 3_500  # scripted workers; each can have five connections while it searches
TEAMS_PER_REQUEST = 250
SLOTS = 8  # the library's default

_CORES = sorted(os.sched_getaffinity(0))
_HALF = len(_CORES) // 2
NODE_CORES, WORKER_CORES = (
    ("taskset", "-c", ",".join(map(str, cores or _CORES)))
    for cores in (_CORES[:_HALF], _CORES[_HALF:])
)


def source_of(version: str) -> dict[str, str]:
    """The environment in which Python imports a checkout's or a commit's Tocsin; "" is this one."""
    if not version:
        return dict(_cluster.COMPILED)
    folder = Path(version).absolute()
    if not folder.is_dir():
        git = ["git", "-C", ROOT]
        commit = subprocess.check_output([*git, "rev-parse", "--verify", version], text=True)
        folder = ROOT / "build/bench-sources" / commit.strip()
        if not folder.is_dir():
            archive = subprocess.check_output([*git, "archive", version, "client", "node"])
            folder.mkdir(parents=True)
            subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return source_of("") | {"PYTHONPATH": f"{folder}/client:{folder}/node"}


def new_settings(version: str) -> str:
    """The sections that `cluster init` of that version adds to the cluster file."""
    script = (
        "import yaml; from tocsin_node.security.provision import NEW_SETTINGS;"
        "print(yaml.safe_dump(NEW_SETTINGS))"
    )
    environment = os.environ | source_of(version)
    return subprocess.check_output([sys.executable, "-c", script], env=environment, text=True)


def _has_archive(version: str) -> bool:
    return (_root_of(version) / "node/tocsin_node/archive").is_dir()


def has_standbys(version: str) -> bool:
    return "Standby" in (_root_of(version) / "client/tocsin/v1/worker_pb2_grpc.py").read_text()


def _parks(version: str) -> bool:
    return "Park" in (_root_of(version) / "client/tocsin/v1/worker_pb2_grpc.py").read_text()


def _prefetches_by_default(version: str) -> bool:
    stubs = _root_of(version) / "client/tocsin/v1/worker_pb2.pyi"
    return "prefetches_first_attempts" in stubs.read_text()


def _root_of(version: str) -> Path:
    return Path(source_of(version)["PYTHONPATH"].split(":")[0]).parent if version else ROOT


@dataclass
class Fleet:
    """Workers that were started together."""

    company: Company
    size: int  # of workers, or of sessions for stand-ins with shards
    names: list[str]  # of the processes

    def counts(self) -> Counter[str]:
        """Totals such as `connected`, `dropped`, `refused`, `started`, `completed` and `lost`."""
        scratch = self.company.scratch
        for name in scratch.dead().keys() & self.names:
            raise RuntimeError(f"{name} exited: {scratch.tail(name)}")
        return sum((_counts.read(scratch.folder / f"{n}.counts") for n in self.names), Counter())

    async def connected(self) -> Fleet:
        patience_s = 180 + self.size / 50
        what = f"{self.size} workers are connected"
        await until(what, lambda: self.counts()["connected"] >= self.size, patience_s)
        return self

    def cpu_s(self) -> float:
        return self.company.cpu_s(self.names)

    def starts(self) -> list[tuple[str, float]]:
        """The name and start time of each run of `work` or `slow`. `start_workers` records none."""
        paths = (self.company.scratch.folder / f"{name}.starts" for name in self.names)
        rows = (line.split() for path in paths for line in path.read_text().split("\n")[:-1])
        return [(run, float(start)) for run, start in rows]

    def signal(self, number: signal.Signals) -> None:
        for name in self.names:
            self.company.scratch.signal(name, number)

    def stop(self) -> None:
        for name in self.names:
            self.company.scratch.kill(name)


class Company:
    """The cluster, its teams, and an admin's `client`. `scratch` kills and starts nodes."""

    def __init__(self, cluster: _cluster.Cluster, teams: int, version: str) -> None:
        self.cluster, self.scratch = cluster, cluster.scratch
        self.teams, self.version = teams, version
        self.client = cluster.client(timeout=120)
        self.admin = credentials.read(self.scratch.credentials)
        self.down: set[str] = set()  # failed nodes, which `status` must not ask
        self._frozen_shards: list[int] = []  # process IDs
        self._leader = ""  # asked first, because a new connection is slow during a flood
        self._tokens: list[str] = []
        self._numbers = itertools.count()
        for node in self.scratch.node_ids:
            self.scratch.environment[node] = source_of(version)
            self.scratch.through[node] = NODE_CORES

    async def onboard(self) -> None:
        for first in range(0, self.teams, TEAMS_PER_REQUEST):
            names = [f"t{n}" for n in range(first, min(self.teams, first + TEAMS_PER_REQUEST))]
            queues = {name: [name, "common"] + ["tick"] * (name == "t0") for name in names}
            issued = [generate_token(name) for name in names]
            self._tokens += [each.secret for each in issued]
            policy = AccessPolicy(
                [Principal(name, [f"worker:{each}" for each in queues[name]]) for name in names],
                namespaces=[NamespacePolicy(name, queues=queues[name]) for name in names],
                tokens=[each.token for each in issued],
            )
            await self.client.apply_access(policy)

    def start_workers(
        self,
        count: int,
        *,
        first_team: int = 0,
        queue: str = "",
        slots: int = SLOTS,
        paced: bool = True,
        hosts: bool = False,
        echo: bool = False,
        real: bool = False,
        version: str = "",
        handler: str = "work",
        per_s: float = 0.0,
        endpoints: Sequence[str] = (),
    ) -> Fleet:
        """Starts a worker for each team in turn, on the team's own queue unless `queue` is given.

        Args:
            paced: False for workers of release 0.4.0, which a cluster of that release always gets.
            hosts: scripted workers join the roster.
            echo: scripted workers return the name of each run as its result.
            real: each is a process with the worker library, and offers only `handler`.
            version: of that library, if `paced`. Default: that of the nodes.
            per_s: how fast scripted workers arrive. Default: as fast as the leader answers.
        """
        paced = paced and self.version != RELEASE
        teams = [(first_team + number) % self.teams for number in range(count)]
        workers = [(f"w{next(self._numbers)}", queue or f"t{n}", self._tokens[n]) for n in teams]
        processes = count if real else -(-count // PER_PROCESS)
        plan = {"slots": slots, "paced": paced, "hosts": hosts, "handler": handler, "echo": echo}
        plan["endpoints"] = list(endpoints or self.admin.endpoints.values())
        fleet = Fleet(self, count, [name for name, *_ in workers[:processes]])
        for number, name in enumerate(fleet.names):
            own = workers[number::processes]
            library = (version or self.version) if paced else RELEASE
            environment = source_of(library if real else "")
            if real:
                file = self.scratch.folder / f"{name}.cred"
                credentials.write(file, replace(self.admin, token=own[0][2]))
                environment["TOCSIN_CREDENTIALS"] = str(file)
            module = "bench.fleet._real" if real else "bench.fleet._process"
            part = {"workers": own, "per_s": per_s / processes}
            self._start_process(name, module, plan | part, environment)
        return fleet

    async def start_stand_ins(
        self,
        teams: Sequence[int] = (),
        *,
        version: str | None = None,
        prefetch: bool | None = None,
        queue: str = "",
    ) -> Fleet:
        """As `start_real_workers`, but starts scripted workers that keep standbys.

        They park their sessions if both the library of `version` and the nodes can.
        """
        workers = [
            (f"w{next(self._numbers)}", queue or f"t{team}", self._tokens[team])
            for team in teams or range(self.teams)
        ]
        shards = [(s.id, list(s.api_addresses.values())) for s in await self.client.list_shards()]
        library = self.version if version is None else version
        if prefetch is None:
            prefetch = _prefetches_by_default(library) and _prefetches_by_default(self.version)
        plan = {"slots": SLOTS, "per_s": 0, "shards": shards, "prefetch": prefetch}
        plan["parks"] = _parks(library) and _parks(self.version)
        sessions = len(workers) * len(shards)
        processes = -(-sessions // PER_PROCESS)
        fleet = Fleet(self, sessions, [name for name, *_ in workers[:processes]])
        for number, name in enumerate(fleet.names):
            own = plan | {"workers": workers[number::processes]}
            self._start_process(name, "bench.fleet._process", own, source_of(""))
        return fleet

    def start_real_workers(
        self,
        teams: Sequence[int] = (),
        *,
        version: str | None = None,
        hosts: bool = False,
        logs: bool = False,
        prefetch: bool | None = None,
        queue: str = "",
        per_s: float = 0.0,
        endpoints: Sequence[str] = (),
        variables: dict[str, str] | None = None,
    ) -> Fleet:
        """Starts a `tocsin.Worker` for each of these teams or for all, in a few shared processes.

        Args:
            version: of the library. Default: that of the nodes.
            hosts: they join the roster.
            logs: each run of `work` logs a line.
            prefetch: Default: as the library does.
            queue: for all of them. Default: each team's own.
            per_s: how fast they arrive. Default: as fast as the leader answers.
            endpoints: the only addresses that they can reach.
            variables: for their environment.
        """
        admin, workers = json.loads(self.scratch.credentials.read_text()), []
        for team in teams or range(self.teams):
            file = self.scratch.folder / f"t{team}.cred"
            file.touch(0o600)
            file.write_text(json.dumps(admin | {"token": self._tokens[team]}))  # needs no sync
            workers.append((f"w{next(self._numbers)}", queue or f"t{team}", str(file)))
        processes = max(2, -(-len(workers) // REAL_PER_PROCESS))
        plan = {"endpoints": list(endpoints), "hosts": hosts, "per_s": per_s / processes}
        plan |= {"logs": logs, "prefetch": prefetch}
        environment = source_of(self.version if version is None else version) | (variables or {})
        fleet = Fleet(self, len(workers), [name for name, *_ in workers[:processes]])
        for number, name in enumerate(fleet.names):
            own = plan | {"workers": workers[number::processes]}
            self._start_process(name, "bench.fleet._packed", own, environment)
        return fleet

    def _start_process(
        self, name: str, module: str, plan: dict[str, Any], environment: dict[str, str]
    ) -> None:
        path = self.scratch.folder / f"{name}.plan"
        path.write_text(json.dumps(plan))
        self.scratch.environment[name] = environment
        self.scratch.through[name] = WORKER_CORES
        self.scratch.start(name, ["-m", module, str(path)])

    def take_cpu(self, share: float) -> list[str]:
        """Starts processes that take this share of the nodes' cores, and returns their names."""
        names = {f"hog{core}": core for core in NODE_CORES[-1].split(",")}
        for name, core in names.items():
            self.scratch.through[name] = NODE_CORES
            self.scratch.start(name, ["-m", "bench.fleet._hog", core, str(share)])
        return list(names)

    async def start_tick(self, *, paced: bool = True) -> None:
        """Starts `t0/tick`, which fires every second, with its own queue and real worker."""
        self.ticker = self.start_workers(1, queue="tick", real=True, handler="tick", paced=paced)
        await self.ticker.connected()
        every = (Every(timedelta(seconds=1)),)
        job = Job(name="t0/tick", handler="tick", queue="tick", schedules=every)
        await self.client.create_job(job)
        await until("the first tick", self.ticks)

    def ticks(self, since_s: float = 0.0) -> list[tuple[float, float]]:
        """The due time and start time of each tick that started after `since_s` (Unix time)."""
        path = self.scratch.folder / f"{self.ticker.names[0]}.ticks"
        rows = map(str.split, path.read_text().split("\n")[:-1] if path.exists() else ())
        return [(float(due), float(start)) for due, start in rows if float(start) > since_s]

    def longest_gap_s(self, since_s: float) -> float:
        """The longest time without a tick, from the last one before `since_s` until now."""
        pairs = itertools.pairwise([*(start for _, start in self.ticks()), time.time()])
        return round(max(late - early for early, late in pairs if late > since_s), 2)

    async def status(self) -> ClusterStatus:
        """The leader's status, once there is a leader."""
        async with asyncio.timeout(_cluster.PATIENCE_S):
            while True:
                alive = set(self.scratch.node_ids) - {*self.down, *self.scratch.dead()}
                for node in sorted(alive, key=lambda each: each != self._leader):
                    with contextlib.suppress(ApiError):
                        if (status := await self.client.cluster_status(node)).leader_id == node:
                            self._leader = node
                            return status
                await asyncio.sleep(0.1)

    async def terms(self) -> int:
        """The sum of the shards' Raft terms, which every election raises."""
        total = 0
        for shard in await self.client.list_shards():
            with self.client._pinned(shard.id):
                total += (await self.client.cluster_status(shard.leader_id)).term
        return total

    async def standbys(self, shard: Shard) -> dict[str, int]:
        """How many standbys each follower of a shard holds."""

        def held(address: str) -> int:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with (
                contextlib.suppress(OSError),
                opener.open(f"http://{address}/metrics", None, 30) as page,
            ):
                values = re.findall(rb"(?m)^tocsin_standbys\b\S* (\S+)", page.read())
                return int(sum(map(float, values)))
            return 0

        followers = shard.http_addresses.keys() - {shard.leader_id}
        return {n: await asyncio.to_thread(held, shard.http_addresses[n]) for n in followers}

    def freeze_shards(self, node: str) -> None:
        """Freezes the processes that a node with shards has started, which do all of its work."""
        supervisor = self.scratch.processes[node].pid
        for process in processes():
            if process.parent == supervisor:
                self._frozen_shards.append(process.pid)
                os.kill(process.pid, signal.SIGSTOP)

    def kill_frozen_shards(self) -> None:
        """A frozen process cannot notice that its supervisor has ended."""
        while self._frozen_shards:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._frozen_shards.pop(), signal.SIGKILL)

    async def restart_failed(self) -> None:
        """Restarts the nodes that are `down`, and waits until they have caught up."""
        self.kill_frozen_shards()
        for node in self.down:
            self.scratch.kill(node)
            self.scratch.start_node(node)
        await self.until_caught_up(self.down)
        self.down.clear()

    async def until_caught_up(self, nodes: set[str]) -> None:
        index = (await self.status()).commit_index

        async def have_caught_up() -> bool:
            for node in nodes & self.scratch.dead().keys():
                raise RuntimeError(f"{node} exited: {self.scratch.tail(node)}")
            with contextlib.suppress(ApiError):
                found = [await self.client.cluster_status(node) for node in nodes]
                return all(each.leader_id and each.applied_index >= index for each in found)
            return False

        await _cluster.until("the restarted nodes have caught up", have_caught_up, every_s=0.3)

    def absences(self) -> int:
        """How often a leader has declared a host absent."""
        logs = (self.scratch.folder / f"{node}.log" for node in self.scratch.node_ids)
        return sum(log.read_text().count(" is absent") for log in logs)

    def cpu_s(self, names: Iterable[str] = ()) -> float:
        """CPU seconds of these processes with their children. Default: all nodes."""
        pids = {name: self.scratch.processes[name].pid for name in names or self.scratch.node_ids}
        return sum(_cluster.tree_cpu_s(pids).values())

    async def command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs the `tocsin` command of the nodes' version as the admin."""
        return await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "tocsin", *arguments],
            env=self.scratch.client_environment() | source_of(self.version),
            cwd=self.scratch.folder,
            capture_output=True,
            text=True,
            timeout=300,
        )


@contextlib.asynccontextmanager
async def running(
    teams: int = 2_000,
    *,
    nodes: int = 3,
    version: str = "",
    settings: str = "",
    web: bool = False,
    archive: bool = True,
) -> AsyncIterator[Company]:
    """A started company. At the end, its logs are in build/bench-fleet and the rest is gone.

    Args:
        version: a commit or checkout whose nodes to run.
        settings: sections to append to the cluster file.
        archive: whether to turn it on, if that version has one.
    """
    archive = archive and _has_archive(version)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    with tempfile.TemporaryDirectory(prefix="tocsin-bench-", ignore_cleanup_errors=True) as folder:
        cluster = _cluster.Cluster(
            Path(folder), nodes, settings, secured=True, web=web, metrics=True, archive=archive
        )
        company = Company(cluster, teams, version)
        try:
            cluster.start()
            async with company.client:
                await company.onboard()
                yield company
        finally:
            _stop(company)


def _stop(company: Company) -> None:
    company.kill_frozen_shards()
    for name in company.scratch.processes:
        company.scratch.kill(name)
    (logs := ROOT / "build/bench-fleet").mkdir(parents=True, exist_ok=True)
    for log in company.scratch.folder.glob("*.log"):
        with (logs / log.name).open("ab") as kept:  # A scenario can start several companies.
            kept.write(log.read_bytes())


async def until(what: str, condition: Callable[[], object], patience_s: float = 120.0) -> None:
    async def holds() -> bool:
        return bool(condition())

    await _cluster.until(what, holds, patience_s=patience_s, every_s=0.1)
