"""Finds the jobs whose long attempts would be stopped by a short outage of the cluster."""

from collections.abc import AsyncIterator, Callable, Iterable

from tocsin import _advice
from tocsin._owner_labels import APP_LABEL
from tocsin.diagnostics import Advice
from tocsin_node.core.model import Run
from tocsin_node.core.store.state import State
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.job_scope import JobScope
from tocsin_node.service.warnings.risk import Risk

KIND = "short_lease"
SAFE_LEASE_MS = 300_000
LONG_ATTEMPT_MS = 300_000  # a shorter attempt is cheap to repeat, and unlikely to meet an outage
_DECLARED, _STORED = "declared", "stored"  # where a job is defined, which decides the advice


class ShortLeases:
    """Indexes each job's newest run with a long attempt, so that a query reads no other job."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._runs: dict[str, str] = {}  # by job
        replica.derive(self._rebuild)
        replica.subscribe(self._on_changes)

    async def exposed(self, scope: JobScope, pace: TimeSlice) -> AsyncIterator[tuple[str, str]]:
        async for part in pace.parts(scope.among(self._runs)):
            for name in part:
                state = self._replica.state
                if self._is_exposed(state, name):
                    is_declared = APP_LABEL in dict(state.jobs[name].template.labels)
                    yield name, _DECLARED if is_declared else _STORED

    def _is_exposed(self, state: State, name: str) -> bool:
        job = state.job(name)
        is_kept = self._runs.get(name, "") in state.runs
        return is_kept and job is not None and job.template.lease_duration_ms < SAFE_LEASE_MS

    def _rebuild(self, state: State) -> Callable[[], None]:
        found = _long_runs(state.runs.values())

        def install() -> None:
            self._runs = found

        return install

    def _on_changes(self, changes: Changes) -> None:
        if changes.restored:
            return
        self._runs |= _long_runs(filter(None, changes.runs_after))
        for name in changes.edited if self._runs else ():
            if name not in changes.state.jobs:
                self._runs.pop(name, None)


def _long_runs(runs: Iterable[Run]) -> dict[str, str]:
    found, short = {}, None
    for run in runs:
        if run.stage is not short:  # Neighbours usually share a stage.
            short = run.stage
            for each in run.stage.attempts:
                if each.end_time_ms - each.start_time_ms >= LONG_ATTEMPT_MS:
                    found[run.job], short = run.name, None
    return found


def risk(namespace: str, origin: str) -> Risk:
    jobs = "long declared jobs" if origin == _DECLARED else "long jobs"
    where = f" in {namespace}" if namespace else ""
    message = f"a brief outage of the cluster would stop {jobs}{where} that have a short lease"
    fix = "set lease: 10m in the job's file, or without one, run: tocsin job update JOB --lease 10m"
    if origin == _DECLARED:
        fix = _advice.in_code('lease="10m"')
    return Risk(KIND, namespace, message, Advice(fix))
