"""An application for test_streamed_triggers.py. It runs as a worker, or as a loop of triggers.

Each appends lines to a file in the folder that it is given.
"""

import itertools
import sys
import time
from pathlib import Path

from tocsin import Client, Job, Worker
from tocsin.client import _trigger_stream
from tocsin.v1 import run_pb2

WAIT_EVERY = 20


def append(path, *words):
    with path.open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")


def work(folder):
    def handle(ctx, order):
        append(folder / "calls", order, ctx.run, ctx.attempt)
        return order

    worker = Worker()
    worker.add_handler("note", handle)
    worker.run()


def note_routes(path):
    """Records what becomes of each trigger that tries the stream."""
    ask = _trigger_stream._Batcher.ask

    async def noting(*arguments):
        outcome = await ask(*arguments)
        append(path, "streamed" if isinstance(outcome, run_pb2.Run) else "returned")
        return outcome

    _trigger_stream._Batcher.ask = noting


def produce(folder, name):
    note_routes(folder / f"{name}.routes")
    with Client(timeout=60) as client:
        for number in itertools.count():
            if (folder / "stop").exists():
                return
            order = f"{name}-{number}"
            run = client.trigger("note", payload=Job.json(order=order))
            append(folder / f"{name}.sent", order)
            if number % WAIT_EVERY == 0:
                assert run.wait(60, check=True).result_json == order
            time.sleep(0.02)


if __name__ == "__main__":
    {"work": work, "produce": produce}[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
