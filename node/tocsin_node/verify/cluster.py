"""A drill's temporary cluster of nodes and workers, with methods that inject faults.

The scenarios decide which faults to inject, and when.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import permutations
from pathlib import Path

from tocsin import ApiError, AsyncClient
from tocsin._transport.cluster_file import endpoints
from tocsin.types import ClusterStatus
from tocsin_node.runtime.ports import free_ports
from tocsin_node.verify import preload
from tocsin_node.verify.history import Fault
from tocsin_node.verify.relay import Relay, Route
from tocsin_node.verify.scratch import Scratch
from tocsin_node.verify.target import boottime_ms

LOOK_EVERY_S = 0.05
PATIENCE_S = 90.0
ASK_WITHIN_S = 2.0
SMALL_DISK = "300m"  # nodes refuse changes when less than 256 MiB are free


class DrillFailed(Exception):
    """The drill could not be completed. This does not mean that a guarantee was violated."""


class Cluster(Scratch):
    """The nodes, workers and network relay of a drill, and the faults injected so far.

    Args:
        settings: sections of cluster.yaml; None to use the existing cluster at `address`.
        injectable: the nodes whose wall clock and disk can be manipulated (see preload.py).
        relayed: whether the nodes reach each other through links that can be cut.
        small_disks: whether each node's data is on a small private tmpfs, which is lost when the
            node exits.
        secured: whether it uses TLS and tokens.
    """

    def __init__(
        self,
        folder: Path,
        node_ids: Iterable[str],
        settings: str | None,
        *,
        address: str = "",
        injectable: Iterable[str] = (),
        relayed: bool = False,
        small_disks: bool = False,
        secured: bool = False,
    ) -> None:
        super().__init__(folder, node_ids, settings, secured=secured)
        self.faults: list[Fault] = []
        self.target_file = folder / "target.sqlite"
        self.address = address or str(self.config)
        self.queue = "default"  # the queue that the workers serve
        self.client = AsyncClient(self.address, timeout=10, credentials=self.credentials)
        self.controls: dict[str, preload.FaultControl] = {}
        self.relay: Relay | None = None
        self._routes: list[Route] = []
        for node_id in injectable:
            library = preload.build(folder)
            self.controls[node_id] = preload.FaultControl(library, folder / f"{node_id}.orders")
            self.environment[node_id] = self.controls[node_id].environment
        for node_id in self.node_ids if small_disks else ():
            data = self.data_of(node_id)
            data.mkdir(parents=True)
            mount = f'mount -t tmpfs -o size={SMALL_DISK} tmpfs "$0" && exec "$@"'
            self.through[node_id] = ["unshare", "-Urm", "sh", "-c", mount, str(data)]
        if relayed:
            self._routes = self._write_routes()
            self.relay = Relay(self._routes, folder / "relay.log")

    @asynccontextmanager
    async def up(self, workers: Sequence[str], slots: int) -> AsyncIterator[None]:
        """Starts all processes and waits until they are ready. Stops them on exit."""
        try:
            if self.relay is not None:
                await self.relay.__aenter__()
            for node_id in self.node_ids:
                self.start_node(node_id)
            await self.leader()
            await self.start_workers(workers, slots)
            yield
        finally:
            await self.client.close()
            self.stop()
            if self.relay is not None:
                await self.relay.__aexit__(None, None, None)

    async def start_workers(self, workers: Sequence[str], slots: int) -> None:
        """Starts the workers, and waits until each has a session."""
        for worker in workers:
            self.start_drill_worker(worker, slots)
        await self.until("every worker has a session", lambda: self.have_sessions(workers))

    def config_of(self, node_id: str) -> Path:
        return self.folder / f"{node_id}.yaml" if self._routes else self.config

    def data_of(self, node_id: str) -> Path:
        """The folder of a node's journal and snapshots."""
        return self.folder / "data" / node_id

    def start_drill_worker(self, worker: str, slots: int) -> int:
        """Starts a worker whose handler is that of worker.py."""
        arguments = self.worker_arguments(worker, slots)
        return self.start(worker, ["-m", "tocsin_node.verify.worker", *arguments])

    def worker_arguments(self, worker: str, slots: int) -> list[str]:
        return [self.address, str(self.target_file), worker, str(slots), self.queue]

    def _write_routes(self) -> list[Route]:
        """Writes a cluster file for each node, in which its peers' addresses are relay ports."""
        text = self.config.read_text()
        raft = {node_id: int(port) for node_id, port in _raft_ports(text)}
        ways = list(permutations(self.node_ids, 2))
        ports = free_ports(len(ways))
        routes = [
            Route(caller, called, port, raft[called])
            for (caller, called), port in zip(ways, ports, strict=True)
        ]
        for node_id in self.node_ids:
            own = text
            for route in routes:
                if route.caller == node_id:
                    own = own.replace(
                        f'raft: "127.0.0.1:{route.target_port}"',
                        f'raft: "127.0.0.1:{route.port}"',
                    )
            (self.folder / f"{node_id}.yaml").write_text(own)
        return routes

    # -- queries

    async def status(self, node_id: str) -> ClusterStatus | None:
        """A node's own status; None if it does not answer in time."""
        try:
            async with asyncio.timeout(ASK_WITHIN_S):
                return await self.client.cluster_status(node_id)
        except ApiError, TimeoutError:
            return None

    async def leader(self, *, not_one_of: Iterable[str] = ()) -> str:
        """Waits until a node reports that it leads, and returns the one with the newest term."""
        others = set(not_one_of)
        found: list[str] = []

        async def somebody_leads() -> bool:
            asked = [n for n in self.node_ids if n not in self.dead() and n not in others]
            said = await asyncio.gather(*map(self.status, asked))
            leading = [s for s in said if s is not None and s.leader_id == s.node_id]
            if leading:
                found.append(max(leading, key=lambda status: status.term).node_id)
            return bool(leading)

        await self.until("a leader is elected", somebody_leads)
        return found[0]

    async def have_sessions(self, workers: Sequence[str]) -> bool:
        """Whether each of these workers has exactly one session."""
        there = [each.worker_id for each in await self.client.list_workers()]
        return sorted(name for name in there if name in workers) == sorted(workers)

    async def until(
        self,
        what: str,
        condition: Callable[[], Awaitable[bool]],
        patience_s: float = PATIENCE_S,
        every_s: float = LOOK_EVERY_S,
    ) -> None:
        """Waits for a condition.

        Raises:
            DrillFailed: it timed out. The message has `what` and the end of each log.
        """
        try:
            async with asyncio.timeout(patience_s):
                while not await self._holds(condition):  # noqa: ASYNC110  # asks processes
                    await asyncio.sleep(every_s)
        except TimeoutError:
            logs = "\n".join(f"-- {name}\n{self.tail(name, 5)}" for name in self.processes)
            raise DrillFailed(
                f"timed out after {patience_s:g} s waiting until {what}\n{logs}"
            ) from None

    @staticmethod
    async def _holds(condition: Callable[[], Awaitable[bool]]) -> bool:
        try:
            return await condition()
        except ApiError:
            return False

    # -- faults: each method returns once its fault is undone and recorded

    def record_fault(self, kind: str, target: str, start_ms: int) -> None:
        """Records a fault that began at `start_ms` and has just ended."""
        self.faults.append(Fault(kind, target, start_ms, boottime_ms()))

    async def kill_nodes(
        self, node_ids: Sequence[str], *, down_s: float, kind: str = "node killed"
    ) -> None:
        """Kills nodes all at once, and starts them again."""
        start_ms = boottime_ms()
        for node_id in node_ids:
            self.processes[node_id].kill()
        for node_id in node_ids:
            self.processes[node_id].wait()
        await asyncio.sleep(down_s)
        for node_id in node_ids:
            self.start_node(node_id)
        await self.until("the restarted nodes have a leader", lambda: self._follow(node_ids))
        self.record_fault(kind, ",".join(node_ids), start_ms)

    async def stop_node(self, node_id: str) -> None:
        """Stops a node as an operator does, and starts it again."""
        start_ms = boottime_ms()
        process = self.processes[node_id]
        process.terminate()
        code = await asyncio.to_thread(process.wait, PATIENCE_S)
        if code != 0:
            raise DrillFailed(f"{node_id} exited with code {code}:\n{self.tail(node_id)}")
        self.start_node(node_id)
        await self.until("the restarted node has a leader", lambda: self._follow([node_id]))
        self.record_fault("restart", node_id, start_ms)

    async def freeze(
        self,
        name: str,
        *,
        for_s: float,
        kind: str = "worker frozen",
        until: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """Suspends a process for `for_s` seconds, and then until `until` holds."""
        start_ms = boottime_ms()
        self.signal(name, signal.SIGSTOP)
        await asyncio.sleep(for_s)
        if until is not None:
            await self.until(f"freezing {name} has taken effect", until)
        self.signal(name, signal.SIGCONT)
        self.record_fault(kind, name, start_ms)

    async def cut(self, ways: Iterable[tuple[str, str]], *, for_s: float, name: str) -> None:
        """Blocks the leader's traffic in the given directions for a while."""
        assert self.relay is not None, "the scenario asked for links that can be cut"
        start_ms = boottime_ms()
        await self.relay.cut(ways)
        await asyncio.sleep(for_s)
        await self.relay.cut([])
        self.record_fault("leader cut off", name, start_ms)

    async def follows_or_ends(self, node_id: str) -> bool:
        """Waits until a started node has a leader or exits. Returns whether it exited."""
        process = self.processes[node_id]

        async def decided() -> bool:
            return process.poll() is not None or await self._follow([node_id])

        await self.until(f"{node_id} has a leader or exits", decided)
        return process.poll() is not None

    async def _follow(self, node_ids: Sequence[str]) -> bool:
        said = await asyncio.gather(*map(self.status, node_ids))
        return all(status is not None and status.leader_id for status in said)


def _raft_ports(text: str) -> list[tuple[str, str]]:
    lines = [line for line in text.splitlines() if line.startswith("  - {id: ")]
    return [
        (line.split("id: ")[1].split(",")[0], line.split('raft: "127.0.0.1:')[1].split('"')[0])
        for line in lines
    ]


def api_addresses(cluster: Cluster) -> dict[str, str]:
    """API address by node id."""
    return dict(endpoints(cluster.address).api)
