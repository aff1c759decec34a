"""A client or a worker that uses only the interface of release 0.1.0, and never retries by itself.

Usage: load_program.py client|worker FOLDER
"""

import sys
import time
from pathlib import Path

import tocsin


def client(folder):
    with tocsin.Client(timeout=60) as api, (folder / "acked").open("a", buffering=1) as acked:
        while not (folder / "stop").exists():
            acked.write(f"{api.trigger('load').name} {time.monotonic()}\n")
            time.sleep(0.05)


def worker(folder):
    program = tocsin.Worker()
    with (folder / "started").open("a", buffering=1) as started:

        @program.handler
        async def record(context):
            started.write(f"{context.run}\n")

        program.run()


if __name__ == "__main__":
    {"client": client, "worker": worker}[sys.argv[1]](Path(sys.argv[2]))
