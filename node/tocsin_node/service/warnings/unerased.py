"""Finds the jobs whose undone work keeps data beyond `run_retention`.

Operators rely on that limit to erase data, so they must learn which jobs await a decision.
"""

from collections.abc import AsyncIterator

from tocsin import _advice
from tocsin.diagnostics import Advice
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.warnings.risk import Risk

KIND = "past_retention"


async def find(
    state: State, now_ms: int, scope: JobScope, pace: TimeSlice
) -> AsyncIterator[tuple[str, str]]:
    oldest_ms = now_ms - state.limits.run_retention_ms
    for job in scope.among(state.failed_runs.jobs, state.undone):
        await pace.pause_if_expired()
        if state.job(job) is not None and _has_old_data(state, job, oldest_ms):
            yield job, ""


def _has_old_data(state: State, job: str, oldest_ms: int) -> bool:
    first = next(failed_runs.after(state, job, 0, ""), None)
    if first is not None and (state.runs[first].end_time_ms or 0) < oldest_ms:
        return True
    outlived = state.extras.outlived.get(job, ())
    old = (entry for entry in undone.entries(state, job) if entry.time_ms < oldest_ms)
    return any(entry.parts or entry.key or entry.run in outlived for entry in old)


def risk(namespace: str, detail: str) -> Risk:
    where = f" in {namespace}" if namespace else ""
    message = (
        f"undone work{where} is older than limits.run_retention, and keeps its data until it is "
        "repaired or dismissed"
    )
    fix = Advice("repair or dismiss its oldest rows")
    if namespace:
        fix = Advice(f"{fix.check}; to see them", _advice.listing(f"{namespace}/"))
    return Risk(KIND, namespace, message, fix)
