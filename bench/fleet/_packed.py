"""A process of many real workers: python -m bench.fleet._packed PLAN. It ends with its parent.

Each `Worker` has its own token and connections. They share one event loop, because every loop of a
process would wake for each gRPC event. It also runs with the library of release 0.6.0.

The handler `work` records its start. `slow` does the same and then sleeps, and `long` runs until
the process gets SIGUSR1.
"""

import asyncio
import functools
import gc
import importlib.metadata
import json
import logging
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import grpc

from bench._worker_layout import HAS_FOLDERS
from bench.fleet._counts import publish
from bench.fleet._sent import count, count_sent
from tocsin import Context, Worker
from tocsin._transport.channel import Router, resolve
from tocsin.client._logs import log_urls
from tocsin.v1.worker_pb2 import Welcome
from tocsin.worker._lease import LeaseTable

if TYPE_CHECKING or HAS_FOLDERS:
    from tocsin.worker._capture import _logging
    from tocsin.worker._capture._logs import Uploader
    from tocsin.worker._link._connection import Connection
    from tocsin.worker._link._shards import ShardSessions
else:
    from tocsin.worker import _logging
    from tocsin.worker._connection import Connection
    from tocsin.worker._logs import Uploader
    from tocsin.worker._shards import ShardSessions

try:
    from tocsin_node.runtime.poller import serve_poller_eagerly
except ImportError:  # The benchmark also runs this file with the source of 0.6.0.
    serve_poller_eagerly = importlib.import_module("tocsin._transport.poller").serve_poller_eagerly

CONNECTING_MAX = 3  # unless the plan gives a rate
COUNT_EVERY_S = 0.5
UPLOAD_THREADS = 32


class PackedUploader(Uploader):
    """Runs on the shared event loop, where a lone worker would start a thread with its own."""

    _task: asyncio.Task[None] | None = None

    def _begin(self, lease: Any) -> Any:
        if self._task is None:
            self._thread = threading.current_thread()
            self._task = asyncio.create_task(self._serve())
        return super()._begin(lease)


class Workers:
    def __init__(self, plan: dict[str, Any], starts: TextIO) -> None:
        self.counts: Counter[str] = Counter()
        self._plan, self._starts = plan, starts
        self._sessions: list[ShardSessions] = []
        self._uploaders: list[Uploader] = []
        self._logged = 0
        self._finish = asyncio.Event()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        serve_poller_eagerly(loop)
        loop.set_default_executor(ThreadPoolExecutor(UPLOAD_THREADS))
        loop.add_signal_handler(signal.SIGUSR1, self._finish.set)
        began, per_s, connecting = loop.time(), self._plan["per_s"], []
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._count())
            for number, each in enumerate(self._plan["workers"], 1):
                self._sessions.append(session := self._open(*each))
                tasks.create_task(session.run())
                if per_s:
                    await asyncio.sleep(began + number / per_s - loop.time())
                    continue
                connecting.append(session)
                while len(connecting) >= CONNECTING_MAX:
                    await asyncio.sleep(0.01)
                    connecting = [other for other in connecting if not is_connected(other)]

    def _open(self, name: str, queue: str, credentials: str) -> ShardSessions:
        host = name if self._plan["hosts"] else None
        captures = self._plan["logs"]
        worker = Worker(
            queues=[queue],
            worker_id=name,
            host=host,
            capture_logging=captures,
            prefetch=self._plan["prefetch"],
        )
        worker.add_handler("work", self._work)
        worker.add_handler("slow", self._slow)
        worker.add_handler("long", self._long)
        nodes = resolve(self._plan["endpoints"] or None, credentials)
        new_pool = functools.partial(Router, nodes, pings_rarely=True)
        if not captures:
            return worker._open(new_pool)
        self._uploaders.append(logs := PackedUploader(new_pool, log_urls))
        sessions = worker._open(new_pool, logs=logs)
        logs.pace = sessions.home.pace
        return sessions

    async def _work(self, context: Context, account: int = 0) -> None:
        self.counts["handled"] += 1
        self._starts.write(f"{context.run} {time.time()}\n")
        if self._uploaders:
            logging.getLogger("reports").info("wrote the report of %s", context.run)
            self._logged += 1

    async def _slow(self, context: Context, seconds: float, account: int = 0) -> None:
        await self._work(context)
        await self._count_if_lost(asyncio.sleep(seconds))

    async def _long(self, context: Context) -> None:
        self.counts["started"] += 1
        await self._count_if_lost(self._finish.wait())

    async def _count_if_lost(self, work: Awaitable[object]) -> None:
        try:
            await work
        except asyncio.CancelledError:
            self.counts["lost"] += 1
            raise

    async def _count(self) -> None:
        while True:
            await asyncio.sleep(COUNT_EVERY_S)
            self.counts["connected"] = sum(map(is_connected, self._sessions))
            self.counts["logged"] = self._logged - sum(len(each._logs) for each in self._uploaders)


def is_connected(sessions: ShardSessions) -> bool:
    return all(each.is_connected for each in sessions._all())


def count_by_leader(counts: Counter[str]) -> None:
    """Counts sessions as `at NODE`, because one with a frozen leader still seems connected."""
    leaders: dict[Connection, str] = {}
    log_welcome = Connection._log_welcome

    def counted(connection: Connection, welcome: Welcome) -> None:
        if connection in leaders:
            counts[f"at {leaders[connection]}"] -= 1
        leaders[connection] = welcome.node_id
        counts.update([f"at {welcome.node_id}", "welcomes"])
        log_welcome(connection, welcome)

    Connection._log_welcome = counted


def reach_only(endpoints: list[str]) -> None:
    """Acts as a firewall. Workers would otherwise learn the nodes' addresses and skip a proxy."""
    secure_channel, refusing = grpc.aio.secure_channel, socket.socket()
    refusing.bind(("127.0.0.1", 0))

    def filtered(target: str, *arguments: Any, **options: Any) -> grpc.aio.Channel:
        if target.endswith(tuple(endpoints)):
            return secure_channel(target, *arguments, **options)
        # It is dialled only once. Redials reach nobody, and all workers here share one core.
        never = [(f"grpc.{each}_reconnect_backoff_ms", 10**8) for each in ("initial", "max")]
        return grpc.aio.insecure_channel(f"127.0.0.1:{refusing.getsockname()[1]}", never)

    grpc.aio.secure_channel = filtered


def main(path: Path) -> None:
    logging.basicConfig(format="%(asctime)s %(message)s")
    logging.getLogger("reports").setLevel(logging.INFO)
    gc.set_threshold(50_000, 1, 10**9)  # a full collection would stall every worker at once
    sys.setswitchinterval(0.0005)  # so that gRPC's poller thread keeps up
    importlib.metadata.version = functools.cache(importlib.metadata.version)  # each worker asks
    plan = json.loads(path.read_text())
    if plan["endpoints"]:
        reach_only(plan["endpoints"])
    with path.with_suffix(".starts").open("w", buffering=1) as starts:
        workers = Workers(plan, starts)
        count_by_leader(workers.counts)
        count(workers.counts, LeaseTable, "sent", "heartbeats")
        count_sent(workers.counts)
        publish(workers.counts, path.with_suffix(".counts"))
        with _logging.serving(capture=plan["logs"]):
            asyncio.run(workers.run())


if __name__ == "__main__":
    main(Path(sys.argv[1]))
