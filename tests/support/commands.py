"""Runs shell commands as attempts: directly, or on a worker process served by a fake node."""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import subprocess
import sys
from pathlib import Path

from tests.support import waiting
from tests.support.client import item
from tocsin.context import Control
from tocsin.testing import run_handler
from tocsin.workers.shell import run_shell
from tocsin.workers.shell_payload import ShellPayload

PATIENCE = 20.0


def run(command, *, control=None, policy=None, cwd=None, **payload):
    context = run_handler(lambda ctx: None, run="team/job/manual-1").context
    context = dataclasses.replace(context, control=control or Control())
    return run_shell(context, ShellPayload(command, cwd=cwd and str(cwd), **payload), policy=policy)


until = functools.partial(waiting.until, within_s=PATIENCE)


def pid_in(path):
    return int(path.read_text() or 0) if path.exists() else 0


def exists(pid):
    """Whether a process exists, even as a zombie."""
    return Path(f"/proc/{pid}").exists()


class WorkerProcess:
    def __init__(self, process, stream):
        self.process = process
        self.stream = stream
        self._tokens = itertools.count(1)

    def assign(self, handler, payload=b"", **terms):
        token = next(self._tokens)
        name = f"team/job/{token}"
        self.stream.assign(item(name, token, handler, payload=payload, **terms), seq=token)
        return name, token

    async def call(self, handler, payload=b"", **terms):
        report = await self.stream.report(*self.assign(handler, payload, **terms))
        seq = self.stream.of_kind("completions")[-1].seq
        self.stream.send(completion_acks={"seq": seq, "rest_applied": True})
        return report


@contextlib.asynccontextmanager
async def worker_process(kit, *arguments, python=sys.executable, **options):
    """Runs `python ARGUMENTS NODE_ADDRESS` and welcomes its session."""
    node = await kit.node()
    command = [python, *arguments, node.address]
    process = await asyncio.to_thread(subprocess.Popen, command, **options)
    try:
        stream = await node.accept()
        stream.welcome()
        yield WorkerProcess(process, stream)
    finally:
        process.kill()
        process.wait()
