"""A client or a worker that never retries by itself: load_program.py client|worker|timers FOLDER.

Only `timers` needs more than the interface of release 0.1.0.
"""

import asyncio
import itertools
import sys
import time
from datetime import timedelta
from pathlib import Path

import tocsin

TIMER_S = 3


def client(folder):
    with tocsin.Client(timeout=60) as api, (folder / "acked").open("a", buffering=1) as acked:
        while not (folder / "stop").exists():
            acked.write(f"{api.trigger('load').name} {time.monotonic()}\n")
            time.sleep(0.05)


def timers(folder):
    """Sets timers concurrently, and moves each. Notes both clocks before the last move."""

    async def set_timer(api, key, noted):
        await api.trigger("timer", key=key, delay="1d")
        run = await api.trigger("timer", key=key, delay="1d")
        cluster_time, wall_time = run.due_time - timedelta(days=1), time.time()
        run = await api.trigger("timer", key=key, delay=TIMER_S)
        noted.write(f"{run.name} {cluster_time.isoformat()} {wall_time}\n")

    async def set_timers(noted):
        keys = map(str, itertools.count())
        async with tocsin.AsyncClient(timeout=60) as api:
            while not (folder / "stop").exists():
                await asyncio.gather(*(set_timer(api, next(keys), noted) for _ in range(4)))
                await asyncio.sleep(0.2)

    with (folder / "timers").open("a", buffering=1) as noted:
        asyncio.run(set_timers(noted))


def worker(folder):
    program = tocsin.Worker()
    with (
        (folder / "started").open("a", buffering=1) as started,
        (folder / "start-times").open("a", buffering=1) as times,
    ):

        @program.handler
        async def record(context):
            times.write(f"{context.run} {time.time()}\n")
            started.write(f"{context.run}\n")

        program.run()


if __name__ == "__main__":
    {"client": client, "worker": worker, "timers": timers}[sys.argv[1]](Path(sys.argv[2]))
