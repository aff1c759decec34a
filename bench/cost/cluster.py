"""Three nodes and their workers on one thread, in virtual time."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, override
from unittest import mock

import grpc

from bench._worker_layout import HAS_FOLDERS
from bench.cost import raft
from bench.cost.counting import Counts, counting
from tocsin import Worker
from tocsin._transport.channel import Router
from tocsin_node.archive.database import Database
from tocsin_node.clock import SharedClock
from tocsin_node.core.model import RunState
from tocsin_node.embedded.cluster import EmbeddedCluster
from tocsin_node.embedded.wire import Port
from tocsin_node.server import Server

if TYPE_CHECKING or HAS_FOLDERS:
    from tocsin.worker._attempts._attempt import Environment
else:
    from tocsin.worker._attempt import Environment

# Each of these functions is called once for each thing that is counted.
LOOP_TURN = "asyncio.base_events:BaseEventLoop._run_once"
API_MESSAGE = "tocsin_node.embedded.wire:_encoded"


class Cluster(EmbeddedCluster):
    """An embedded cluster that skips from timer to timer, and never waits in real time."""

    def __init__(self, now_ms: int) -> None:
        super().__init__(nodes=3, now_ms=now_ms, patience_s=0)
        self._sessions: list[asyncio.Task[None]] = []

    def wall_ms(self) -> int:
        return self._base_ms + self.elapsed_ms()

    def _idle(self, timeout: float | None) -> float | None:
        return timeout

    async def start_nodes(self) -> None:
        for node_id in self.addresses:
            self._start_node(node_id)
        await self._elect(self.up[0])

    def router(self) -> Router:
        return Router(self.addresses, dial=self.wire.dial, wall_ms=self.wall_ms)

    def serve(self, worker: Worker) -> None:
        environment = Environment(
            clock=self.loop.time, now=lambda: datetime.fromtimestamp(self.wall_ms() / 1_000, UTC)
        )
        session = worker._open(self.router, environment=environment)
        self._sessions.append(asyncio.create_task(session.run()))

    def run_states(self) -> Counter[RunState]:
        """Counts the stored runs. A job keeps only its latest."""
        return Counter(run.state for run in self._leader().group.replica.state.runs.values())

    @contextlib.contextmanager
    def counting(self, *, runs: int, bytecodes: bool) -> Iterator[Counts]:
        with counting(runs=runs, bytecodes=bytecodes) as counts:
            yield counts


class RaftCluster(Cluster):
    """Has the real Raft engine, and also counts log entries, syncs, messages and loop turns."""

    def __init__(self, now_ms: int, folder: Path) -> None:
        super().__init__(now_ms)
        self._raft = raft.Group(folder)
        # A thread would finish at an arbitrary point of virtual time.
        mock.patch.object(self.loop, "run_in_executor", self._run_at_once).start()
        mock.patch("pysyncobj.syncobj.monotonicTime", self.loop.time).start()
        mock.patch("tocsin_node.group.Engine", self._raft.engine).start()

    def _run_at_once(self, _: object, work: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        done = self.loop.create_future()
        done.set_result(work(*args))
        return done

    @override
    async def start_nodes(self) -> None:
        for node_id, address in self.addresses.items():
            server = self._servers[node_id] = Server(
                self._config,
                node_id,
                on_fatal=self._failed,
                clock=SharedClock(self),
                dial=self.wire.dial,
            )
            port = Port(server.interceptor)
            server.register(cast("grpc.aio.Server", port))
            await server.group.engine.start()
            self.wire.listen(address, port)
            server.group.leadership.start()
            server.archives.start(Database())
        servers = self._servers.values()
        await self.until(lambda: any(server.group.leadership.serves for server in servers))

    @override
    def _leader(self) -> Server:
        (leader,) = [each for each in self._servers.values() if each.group.leadership.serves]
        return leader

    @override
    @contextlib.contextmanager
    def counting(self, *, runs: int, bytecodes: bool) -> Iterator[Counts]:
        engine = self._leader().group.engine
        first_index = engine.applied_index
        self._raft.syncs.clear()
        self._raft.messages.clear()
        with super().counting(runs=runs, bytecodes=bytecodes) as counts:
            yield counts

        def per_run(totals: Counter[str]) -> dict[str, float]:
            return {name: total / runs for name, total in totals.items()}

        counts["entries"] = {"log": (engine.applied_index - first_index) / runs}
        counts["syncs"] = per_run(self._raft.syncs)
        counts["messages"] = per_run(self._raft.messages) | {"API": counts["calls"][API_MESSAGE]}
        counts["turns"] = {"loop": counts["calls"][LOOP_TURN]}
