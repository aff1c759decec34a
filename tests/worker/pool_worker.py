"""A worker program whose handlers start processes."""

import multiprocessing
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import grpc  # noqa: F401 - programs may import it before Tocsin

from tocsin import Worker

worker = Worker([sys.argv[-1]], capture_logging="--no-capture" not in sys.argv)
shared_pool = ThreadPoolExecutor(1)


def square(number):
    return number * number


@worker.handler("in_thread")
@worker.handler("in_process", executor="process")
def pools(ctx, method=None):
    context = multiprocessing.get_context(method)
    with context.Pool(2) as pool:
        squares = pool.map(square, range(4))
    with ProcessPoolExecutor(2, context) as executor:
        return list(executor.map(square, squares))


@worker.handler(executor="process")
def waits(ctx):
    subprocess.run("echo $$ > pid; exec sleep 99", shell=True, start_new_session=True, check=True)  # noqa: S602 - a constant


@worker.handler("fails_in_thread")
@worker.handler(executor="process")
def fails(ctx):
    print("working")
    raise ValueError("bad\x1b[2J\nforged")


@worker.handler(executor="process")
def reads(ctx, fields):
    return [str(getattr(ctx, name)) for name in fields]


@worker.handler
def starts_the_pool(ctx):
    shared_pool.submit(Path("started").touch).result()
    while True:
        ctx.check()
        time.sleep(0.01)


@worker.handler
def uses_the_pool(ctx):
    return shared_pool.submit(subprocess.call, ["true"]).result()


if __name__ == "__main__":
    worker.run()
