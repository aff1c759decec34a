"""Finds the shell jobs whose `#!` line is ignored, such as those stored before 0.6.0."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from tocsin import _scripts
from tocsin.v1 import job_pb2
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice


async def ignored(
    state: State, batches: Iterable[list[str]], pace: TimeSlice
) -> AsyncIterator[str]:
    """Yields nothing until the schema allows the fix."""
    for batch in batches if state.schema >= _scripts.SCHEMA else ():
        for name in batch:
            job = state.job(name)
            if job and job.template.handler == _scripts.HANDLER and b"#!" in job.payload:
                if (members := _scripts.read(job.payload)) and _scripts.ignores_line(members):
                    yield name
                await pace.pause_if_expired()
        await pace.pause_if_expired()


def stall(namespace: str) -> job_pb2.Stall:
    where = f" in {namespace}" if namespace else ""
    return job_pb2.Stall(
        kind="ignored_shebang",
        subject=namespace,
        message=f"the #! line of jobs{where} is ignored, because they are stored with a shell",
        fix="apply each again without shell, from a client of 0.6.0 or later; if no file or "
        "application defines it, run: tocsin job update JOB --unset shell",
    )
