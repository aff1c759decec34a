"""A real worker that counts what scripted ones count: python -m bench.fleet._real PLAN.

It also runs with the library of release 0.4.0. Its handler `tick` records its due and start times.
"""

import json
import logging
import sys
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from bench._worker_layout import HAS_FOLDERS
from bench.fleet._counts import publish
from bench.fleet._sent import count, count_sent
from tocsin import Context, Worker

if TYPE_CHECKING or HAS_FOLDERS:
    from tocsin.worker._link._session import Session
else:
    from tocsin.worker._session import Session

counts: Counter[str] = Counter()


def main(path: Path) -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(message)s")
    plan = json.loads(path.read_text())
    count_sent(counts)
    count(counts, Session, "_join", "connected")
    count(counts, Session, "_leave", "connected", lambda _: -1)
    count(counts, Session, "_leave", "dropped")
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
