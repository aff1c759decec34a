"""One worker process of a benchmark, whose handlers only record their successful calls.

    python -m bench._worker CONFIG WORKER_ID SLOTS FILE

FILE.plan may hold a `Plan` as JSON. FILE holds the number of calls so far (8 bytes, memory mapped).
After SIGTERM, FILE.json holds the run, token, due time and start time of each call.
"""

import asyncio
import contextlib
import json
import logging
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from bench import _scripted
from bench._workload import NOTE, PROBE_HANDLER, TICK_HANDLER, fails_first
from tocsin import Context, Worker
from tocsin._transport.channel import Pool, open_session, resolve
from tocsin.v1 import worker_pb2

Note = Callable[..., None]  # takes the run, token and due time


@dataclass(frozen=True)
class Plan:
    queues: list[list[str]] = field(default_factory=lambda: [["default"]])  # of each session
    handlers: list[str] = field(default_factory=lambda: ["noop"])
    traits: list[str] = field(default_factory=list)
    leader: str = ""  # if set, scripted sessions with this node replace the worker library
    listed_count: int = 0  # adds the handler "listed", whose runs list this many parts
    probes: bool = (
        False  # adds the probe handler, and the tick handler, whose calls are not counted
    )


def main() -> None:
    config, worker_id, slots, file = sys.argv[1:]
    logging.basicConfig(level=os.environ.get("BENCH_LOG", "WARNING"))
    notes: list[tuple[str, int, datetime | float | None, float]] = []
    path = Path(file)
    planned = path.with_suffix(".plan")
    plan = Plan(**json.loads(planned.read_text())) if planned.exists() else Plan()
    path.write_bytes(bytes(8))
    with (
        path.open("r+b") as opened,
        mmap.mmap(opened.fileno(), 8) as shared,
        memoryview(shared).cast("q") as count,
    ):

        def note(run: str, token: int, due: datetime | float | None, counted: int = 1) -> None:
            notes.append((run, token, due, time.time()))
            count[0] += counted

        if plan.leader:
            asyncio.run(_run_scripted(config, worker_id, int(slots), plan, note))
        else:
            worker = Worker(config, queues=plan.queues[0], slots=int(slots), worker_id=worker_id)
            _run_worker(worker, plan, note)
    calls = [
        (run, token, due.timestamp() if isinstance(due, datetime) else due, began)
        for run, token, due, began in notes
    ]
    path.with_suffix(".json").write_text(json.dumps(calls))


def _run_worker(worker: Worker, plan: Plan, note: Note) -> None:
    fails, returns = "failures" in plan.traits, "results" in plan.traits

    def handle(context: Context, number: int = 0, data: str = "") -> object:
        if fails and context.attempt == 1 and fails_first(context.run):
            raise ConnectionError("a planned failure")
        note(context.run, context.fencing_token, context.due_time)
        return {"run": context.run, "note": NOTE} if returns else None

    async def handle_async(context: Context, number: int = 0, data: str = "") -> object:
        return handle(context)

    async def probe(context: Context) -> None:
        note(context.run, context.fencing_token, context.due_time)

    async def tick(context: Context) -> None:
        note(context.run, context.fencing_token, context.due_time, counted=0)

    if plan.probes:
        worker.add_handler(PROBE_HANDLER, probe)
        worker.add_handler(TICK_HANDLER, tick)
    if plan.listed_count:
        names = [f"customer-{number}" for number in range(plan.listed_count)]
        worker.add_handler("listed", handle_async, parts=lambda: names)
    for name in plan.handlers:
        worker.add_handler(name, handle if "sync" in plan.traits else handle_async)
    worker.run()


async def _run_scripted(config: str, worker_id: str, slots: int, plan: Plan, note: Note) -> None:
    # Imported here, because real workers also run on releases that lack this module.
    from tocsin_node.runtime.poller import serve_poller_eagerly  # noqa: PLC0415

    serve_poller_eagerly(asyncio.get_running_loop())
    pool, sessions = Pool(resolve(config)), []
    connecting = asyncio.Semaphore(8)
    for number, queues in enumerate(plan.queues):
        hello = worker_pb2.Hello(
            worker_id=f"{worker_id}-{number}",
            instance_id=f"{worker_id}-{number}",
            queues=queues,
            handlers=plan.handlers,
            slots=slots,
            reads_groups=True,
            reads_columns=True,
            reads_confirmations=True,
        )
        work = _scripted.serve(
            lambda: open_session(pool, plan.leader), connecting, hello, plan.traits, note
        )
        sessions.append(asyncio.create_task(work))
    serving = asyncio.gather(*sessions)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, serving.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await serving


if __name__ == "__main__":
    main()
