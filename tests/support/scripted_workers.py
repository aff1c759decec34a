"""The Python and the JavaScript worker, with the same handlers and the same controls for a test.

The handlers are `echo`, which returns its arguments; `fail`; `obey`, which runs until it is stopped
or finished; and `linger`, which runs until it is finished. `echo` first reads from its context what
its argument `reads` lists: "time" or "period". `total` adds up the parts of its upstream run.
"""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import threading
from pathlib import Path

from tests.support.async_waiting import until
from tests.support.client import PATIENCE
from tests.support.javascript import PACKAGES
from tocsin import ApiError, Worker

SLOTS = 2


def name_of(lease):
    return f"{lease.run} {lease.fencing_token}"


class ScriptedWorker:
    """Records what the handlers saw. Subclasses have `start`, `finish`, `drain` and `close`."""

    def __init__(self):
        self.calls = []  # the lease's name, the attempt and the idempotency key of each
        self.stops = []
        self.error = None  # once it has ended: its error's message, or ""

    def call_count(self, lease):
        return sum(name == name_of(lease) for name, _, _ in self.calls)

    async def started(self, lease):
        await until(lambda: self.call_count(lease), "the handler's start", within_s=PATIENCE)

    async def stopped(self, lease):
        await until(lambda: name_of(lease) in self.stops, "a stop request", within_s=PATIENCE)

    async def ended(self):
        await until(lambda: self.error is not None, "the worker's end", within_s=PATIENCE)
        return self.error


class PythonWorker(ScriptedWorker):
    def __init__(self, kit):
        super().__init__()
        self._kit = kit
        self._worker = None
        self._finishers = {}

    def start(self, *nodes, slots=SLOTS):
        self._worker = Worker([node.address for node in nodes], slots=slots)
        for handler in self.echo, self.fail, self.obey, self.linger, self.total:
            self._worker.add_handler(handler.__name__, handler)
        self._kit.serve(self._worker).task.add_done_callback(self._on_end)

    def finish(self, lease):
        self._finishers[name_of(lease)].set()

    def drain(self):
        self._worker.drain()

    def close(self):
        for finished in self._finishers.values():
            finished.set()

    async def echo(self, ctx, **arguments):
        self._announce(ctx)
        for name in arguments.get("reads", ()):
            getattr(ctx, {"time": "nominal_time", "period": "covers_to"}[name])
        return arguments

    async def total(self, ctx):
        upstream = await ctx.upstream_async()
        parts = {name: part.result async for name, part in upstream.parts_async()}
        one = await upstream.part_async("a")
        return [upstream.state, upstream.args, list(parts), sum(parts.values()), one.result]

    async def fail(self, ctx):
        self._announce(ctx)
        raise ValueError("broken")

    async def obey(self, ctx):
        await self._announce(ctx).wait()
        return "finished"

    async def linger(self, ctx):
        finished = self._announce(ctx)
        while not finished.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await finished.wait()
        ctx.finished()
        return "finished"

    def _announce(self, ctx):
        name = name_of(ctx)
        self._finishers[name] = asyncio.Event()
        ctx.on_stop(lambda _: self.stops.append(name))
        self.calls.append((name, ctx.attempt, ctx.idempotency_key))
        return self._finishers[name]

    def _on_end(self, task):
        error = None if task.cancelled() else task.exception()
        if error is None or isinstance(error, ApiError):
            self.error = str(error or "")


class JavaScriptWorker(ScriptedWorker):
    def __init__(self, host):
        super().__init__()
        self._send = host.add(self)

    def start(self, *nodes, slots=SLOTS):
        self._send("start", {"endpoints": [node.address for node in nodes], "slots": slots})

    def finish(self, lease):
        self._send("finish", name_of(lease))

    def drain(self):
        self._send("drain")

    def close(self):
        self._send("close")

    def on_event(self, event, value):
        if event == "started":
            self.calls.append(tuple(value))
        elif event == "stopped":
            self.stops.append(value)
        else:
            self.error = value


class JavaScriptHost:
    """One Node.js process for the workers of many tests, because starting it is their main cost."""

    def __init__(self):
        self._process = subprocess.Popen(
            ["node", Path(__file__).with_name("scripted_worker.cjs")],
            env={"PATH": os.environ["PATH"], "NODE_PATH": str(PACKAGES)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._workers = {}
        self._ids = itertools.count()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def add(self, worker):
        """Returns a function that sends a command for this worker."""
        number = next(self._ids)
        self._workers[number] = worker

        def send(command, value=None):
            line = json.dumps({"command": command, "id": number, "value": value})
            print(line, file=self._process.stdin, flush=True)

        return send

    def close(self):
        with self._process:
            self._process.kill()
            self._reader.join()

    def _read(self):
        for line in map(json.loads, self._process.stdout):
            self._workers[line["id"]].on_event(line["event"], line["value"])
