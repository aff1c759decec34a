"""Handlers that react to a stop as they are asked. They create `started`, and end at `over`."""

import asyncio
import subprocess
import time
from pathlib import Path

RETURNS = "returns early", "says that it finished"


def steps(folder):
    (started := Path(folder, "started")).touch()
    # pytest may delete the folder before a handler has seen `over`.
    while started.exists() and not Path(folder, "over").exists():
        yield 0.01


def plain(ctx, reaction, folder):
    for pause in steps(folder):
        if reaction == "dies":
            ctx.check()
        if reaction in RETURNS and ctx.stopped:
            break
        time.sleep(pause)
    if reaction == "says that it finished":
        ctx.finished()


async def awaiting(ctx, reaction, folder):
    for pause in steps(folder):
        try:
            await asyncio.sleep(pause)
        except asyncio.CancelledError:
            if reaction == "dies":
                raise
            if reaction in RETURNS:
                break
    if reaction == "says that it finished":
        ctx.finished()


async def on_thread(ctx, reaction, folder):
    await asyncio.to_thread(plain, ctx, reaction, folder)


def runs_a_program(ctx, folder, is_done):
    subprocess.run(["/bin/sh", "-c", ": > started; exec sleep 60"], cwd=folder, check=False)
    if is_done:
        ctx.finished()


def saves_after_a_program(ctx, folder):
    runs_a_program(ctx, folder, is_done=False)
    while ctx.control.stopped() is None:
        time.sleep(0.01)
    ctx.save_checkpoint(b"done")
