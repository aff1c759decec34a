"""Finds the stored jobs whose next deploy may give them safer defaults."""

from collections.abc import AsyncIterator, Iterable

from tocsin.diagnostics import Advice
from tocsin_node.admission import inference
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.warnings.risk import Risk

KIND = "outdated_defaults"


async def find(
    state: State, batches: Iterable[list[str]], pace: TimeSlice
) -> AsyncIterator[tuple[str, str]]:
    for batch in batches:
        for job in filter(None, map(state.job, batch)):
            if job.template.inferred is None and inference.outdated(job.spec):
                yield job.name, KIND
        await pace.pause_if_expired()


def risk(namespace: str, kind: str) -> Risk:
    where = f" in {namespace}" if namespace else ""
    message = f"jobs{where} have defaults from before 0.10.0, which their next deploy may change"
    fix = "deploy them again; tocsin job diff or tocsin job sync --dry-run shows what changes"
    return Risk(kind, namespace, message, Advice(fix))
