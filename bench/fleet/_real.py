"""A real worker that counts what scripted ones count: python -m bench.fleet._real PLAN.

It also runs with the library of release 0.4.0. Its handler `tick` records its due and start times.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections import Counter
from pathlib import Path

import grpc

from bench.fleet._counts import publish
from tocsin import Context, Worker
from tocsin._transport.channel._stream import Stream
from tocsin.worker._session import Session

counts: Counter[str] = Counter()


def count(owner: object, name: str, key: str, amount=lambda *_: 1) -> None:
    original = getattr(owner, name)

    def counted(*args, **options):
        counts[key] += amount(*args)
        return original(*args, **options)

    setattr(owner, name, counted)


def main(path: Path) -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(message)s")
    plan = json.loads(path.read_text())
    count(grpc.aio, "secure_channel", "channels")
    count(grpc.aio._channel.UnaryUnaryMultiCallable, "__call__", "calls")
    count(Stream, "__init__", "dials")
    count(Stream, "write", "frames", lambda _, frame: not frame.HasField("hello"))
    count(Session, "_join", "connected")
    count(Session, "_leave", "connected", lambda _: -1)
    count(Session, "_leave", "dropped")
    publish(counts, path.with_suffix(".counts"))
    [(name, queue, _)] = plan["workers"]
    worker = Worker(queues=[queue], slots=plan["slots"], worker_id=name, capture_logging=False)
    with path.with_suffix(".ticks").open("w", buffering=1) as ticks:

        async def tick(context: Context) -> None:
            ticks.write(f"{context.due_time.timestamp()} {time.time()}\n")

        async def work(context: Context) -> None:
            counts["started"] += 1

        worker.add_handler(plan["handler"], tick if plan["handler"] == "tick" else work)
        worker.run()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
