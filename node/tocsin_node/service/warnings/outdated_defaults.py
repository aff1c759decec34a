"""Finds the stored jobs whose next deploy may give them safer defaults."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from tocsin.v1 import job_pb2
from tocsin_node.admission import inference
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice


async def find(
    state: State, batches: Iterable[list[str]], pace: TimeSlice
) -> AsyncIterator[tuple[str, str]]:
    for batch in batches:
        for job in filter(None, map(state.job, batch)):
            if job.template.inferred is None and inference.outdated(job.spec):
                yield job.name, "outdated_defaults"
        await pace.pause_if_expired()


def stall(namespace: str, kind: str) -> job_pb2.Stall:
    where = f" in {namespace}" if namespace else ""
    message = f"jobs{where} have defaults from before 0.10.0, which their next deploy may change"
    fix = (
        "once the upgrade is finalized, deploy them again; tocsin job diff or "
        "tocsin job sync --dry-run shows what changes"
    )
    return job_pb2.Stall(kind=kind, subject=namespace, message=message, fix=fix)
