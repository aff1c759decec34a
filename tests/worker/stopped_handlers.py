"""Handlers that react to a stop as they are asked. They create `started`, and end at `over`."""

import asyncio
import time
from pathlib import Path


def steps(folder):
    (started := Path(folder, "started")).touch()
    # pytest may delete the folder before a handler has seen `over`.
    while started.exists() and not Path(folder, "over").exists():
        yield 0.01


def plain(ctx, reaction, folder):
    for pause in steps(folder):
        if reaction == "dies":
            ctx.check()
        if reaction == "cleans up" and ctx.stopped:
            return
        time.sleep(pause)


async def awaiting(ctx, reaction, folder):
    for pause in steps(folder):
        try:
            await asyncio.sleep(pause)
        except asyncio.CancelledError:
            if reaction == "dies":
                raise
            if reaction == "cleans up":
                return
