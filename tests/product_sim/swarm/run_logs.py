"""Handlers write logs, which must be stored whether or not they travel with reports.

The workers' uploaders and the nodes' relays are real. One stand-in replaces the web processes, and
is sometimes slow or fails.
"""

import asyncio
import base64
import contextlib
import random
import re
from unittest import mock

from tests.product_sim.swarm.twins import Variation
from tests.scheduler_sim.pacing import paced
from tests.scheduler_sim.workers import WorkerProcess
from tocsin.errors import Unavailable
from tocsin.worker import Worker
from tocsin.worker._capture import _logs
from tocsin_node.leader.dispatch.dispatcher import Dispatcher
from tocsin_node.service import run_logs
from tocsin_node.service.log_relay import LogRelay
from tocsin_node.service.workers import _logs as reported

STORED_WITHIN = 60  # seconds after the last fault
RETURNS_WITHIN = 15  # seconds for a worker to find a new leader
LISTING_NOTE = re.compile(rb"\[tocsin: listed [^\n]+\]\n")  # the worker adds it to a listing's log
PADDINGS = (0, 0, 0, 0, 0, 3_000, 6_000, 20_000)  # bytes; around the limits of each path


class Logs:
    """What handlers wrote and what the store holds, by run and fencing token."""

    def __init__(self, rng, *, in_reports):
        self._rng = rng
        self._in_reports = in_reports
        self._failing_share = rng.choice((0, 0.2, 0.6))
        self._delays_s = rng.choice(((0.01,), (0.01, 0.5), (0.01, 1, 5)))
        self._written = {}
        self._ended = {}  # the worker of each call that has returned
        self._stored = {}
        self._final_sizes = {}

    @contextlib.contextmanager
    def patches(self):
        def open_worker(worker, pool, real=Worker._open, **options):
            uploader = _Uploader(pool, self)
            sessions = real(worker, pool, logs=uploader, **options)
            uploader.pace = sessions.home.pace
            return sessions

        def handler(process, name, real=WorkerProcess._handler):
            return self._logging(process, real(process, name))

        with (
            mock.patch.object(Worker, "_open", open_worker),
            mock.patch.object(WorkerProcess, "_handler", handler),
            mock.patch.object(_logs, "quiet_poller"),
            mock.patch.object(run_logs, "_key", lambda run, token, _: (run, token)),
            mock.patch.object(run_logs.LogService, "has_store", return_value=self._in_reports),
            mock.patch.object(LogRelay, "_call", self._relay),
        ):
            yield

    async def store(self, chunks):
        """Returns whether it took the chunks."""
        await asyncio.sleep(self._rng.choice(self._delays_s))
        if self._rng.random() < self._failing_share:
            return False
        for key, offset, data, is_last in chunks:
            held = self._stored.get(key, b"").ljust(offset, b"\0")
            self._stored[key] = held + data[len(held) - offset :]
            if is_last:
                self._final_sizes.setdefault(key, offset + len(data))
        return True

    def judge(self, sim):
        """Only a worker's death may cost a log, and even then the store has nothing wrong."""
        self._failing_share, self._delays_s = 0, (0.01,)
        awaited = dict(self._ended)
        deadline = sim.world.now + STORED_WITHIN
        while missing := [k for k, w in awaited.items() if not (w.dead or k in self._final_sizes)]:
            if sim.world.now > deadline:
                sim.fail(f"RunLogs: never stored: {missing}")
            sim.run_for(0.5)
        for key, held in self._stored.items():
            written = self._written.get(key, b"")
            if key[0].endswith("@_list") and LISTING_NOTE.fullmatch(held, len(written)):
                written += held[len(written) :]
            if not written.startswith(held) or self._final_sizes.get(key) not in (
                None,
                len(written),
            ):
                sim.fail(f"RunLogs: the log of {key} differs from what its handler wrote")
        sim.note(f"{len(self._final_sizes)} of {len(self._written)} logs are stored")
        sim.run_for(0)

    async def _relay(self, rows):
        chunks = [(key, offset, data, is_last) for key, _, offset, data, is_last, *_ in rows]
        return [await self.store(chunks)] * len(rows)

    def _logging(self, process, handle):
        async def with_log(context, payload):
            key = context.run, context.fencing_token
            self._write(context, key)
            try:
                return await handle(context, payload)
            finally:
                if self._rng.random() < 0.5:
                    self._write(context, key)
                self._ended[key] = process

        return with_log

    def _write(self, context, key):
        line = f"{key} {self._rng.random()}{'.' * self._rng.choice(PADDINGS)}\n".encode()
        self._written[key] = self._written.get(key, b"") + line
        context.control.log(line)


class _Uploader(_logs.Uploader):
    """Runs on the handlers' loop instead of a thread."""

    def __init__(self, pool, logs):
        super().__init__(pool, lambda *_: asyncio.sleep(0, ["https://web.invalid"]))
        self._store = logs.store
        self._thread = asyncio.get_running_loop().spawn(self._serve())

    def has(self, lease):
        return False  # A traceback would add text that the handler did not write.

    async def _post(self, path, body):
        chunks = [
            ((c["run"], c["fencing_token"]), c["offset"], base64.b64decode(c["data"]), c["last"])
            for c in body.get("chunks", [body])
        ]
        if not await self._store(chunks):
            raise Unavailable("the store fails")
        return [True] * len(chunks)


def in_some_seeds(kind, seed):
    """Adds logs to a kind of simulation, where they meet its faults, shards and moves."""
    if random.Random(f"has logs {seed}").random() < 0.1:
        return type(kind.__name__, (Logging, kind), {})
    return kind


class Logging:
    def play(self, script=None):
        rng = random.Random(f"logs {self.seed}")
        self.logs = Logs(rng, in_reports=rng.random() < 0.75)
        with self.logs.patches():
            return super().play(script)

    def recover(self):
        super().recover()
        self.logs.judge(self)


class LogsInReports(Variation):
    """The twin whose leaders accept logs in reports. Both plays meet the same faults."""

    @contextlib.contextmanager
    def patches(self):
        self._logs = Logs(random.Random(self.rng.random()), in_reports=self.is_varied)
        with self._logs.patches(), contextlib.ExitStack() as crowd:
            if self.rng.random() < 0.5:
                crowd.enter_context(paced(interval_s=1, return_s=0.1))
                crowd.enter_context(mock.patch.object(Dispatcher, "is_crowded", return_value=True))
                crowd.enter_context(mock.patch.object(reported, "DELAY_MS_PER_WORKER", 3_000))
            yield

    async def between(self, sim, team):
        if self.rng.random() < 0.75:
            return
        await asyncio.sleep(self.rng.choice((0.05, 0.3, 1)))
        leader = sim.cluster.leader
        sim.note("fault: the leader changes")
        sim.cluster.change_leader(election=self.rng.uniform(0.01, 1.5))
        if self.rng.random() < 0.7:
            sim.note("fault: the old leader dies")
            sim.cluster.kill(leader, silent=self.rng.random() < 0.5, restart_after=5)
        await asyncio.sleep(RETURNS_WITHIN)

    def finish(self, sim):
        self._logs.judge(sim)
