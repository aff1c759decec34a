"""Handlers and hooks that an attempt's process imports by name."""

import asyncio
import contextvars
import json
import logging
import os
import sys
import threading
import time
from pathlib import Path

calls = contextvars.ContextVar("calls")


def place():
    return [os.getpid(), threading.get_ident()]


def first(ctx):
    calls.set([["first", place()]])
    if ctx.job.endswith("before"):
        raise OSError("before")


async def second(ctx):
    await asyncio.sleep(0)
    calls.get().append(["second", place()])


def last(ctx, error):
    calls.get().append([f"last {error!r}", place()])
    Path(os.environ["HOOK_FILE"]).write_text(json.dumps(calls.get()))


def cleanup(ctx, error):
    calls.get().append(["cleanup", place()])
    if ctx.job.endswith("after"):
        raise OSError("after")


def hooked(ctx):
    calls.get().append(["handler", place()])
    if ctx.job.endswith("handler"):
        raise OSError("handler")


def leaks(ctx, name="key"):
    value = ctx.secret(name)
    logging.getLogger("shop").warning("using %s", value)
    if ctx.job.endswith("process"):
        print("printed", value)
    raise KeyError(value)


def _have_all_printed(ctx):
    """Prints once, and returns whether three attempts have done so."""
    folder = Path(os.environ["MEETING"])
    own = folder / ctx.run.rpartition("/")[2]
    if not own.exists():
        print(f"<{ctx.run} first>")
        print(f"<{ctx.run} error>", file=sys.stderr)
        own.touch()
    return len(list(folder.glob("run-*"))) == 3


def prints(ctx):
    while not _have_all_printed(ctx):
        ctx.check()
        time.sleep(0.01)
    print(f"<{ctx.run} last>")


async def prints_async(ctx):
    while not _have_all_printed(ctx):
        await asyncio.sleep(0.01)
    await asyncio.to_thread(print, f"<{ctx.run} last>")


def add(worker, how, function):
    """Registers the function as the handler `work`, on a thread, a task or a process."""

    async def awaited(ctx, **arguments):
        await asyncio.sleep(0)
        return function(ctx, **arguments)

    executor = "process" if how == "process" else "thread"
    worker.add_handler("work", awaited if how == "async" else function, executor=executor)
