"""Finds the jobs whose long attempts would be stopped by a short outage of the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tocsin.v1 import job_pb2
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.leader.stalls.kinds import EXAMPLES
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.stalls.survey import GROUPS_SHOWN, Group, order

SAFE_LEASE_MS = 300_000
LONG_ATTEMPT_MS = 300_000  # a shorter attempt is cheap to repeat, and unlikely to meet an outage


class ShortLeases:
    """Indexes each job's newest run with a long attempt, so that a query reads no other job."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._runs: dict[str, str] = {}  # by job
        replica.derive(self._rebuild)
        replica.subscribe(self._on_changes)

    async def scan(
        self, caller: Caller, namespace: str, pace: TimeSlice
    ) -> job_pb2.ListStallsResponse:
        state, response = self._replica.state, job_pb2.ListStallsResponse()
        groups: dict[str, Group] = {}
        async for part in pace.parts(list(self._runs)):
            for name in part:
                is_covered = namespace in ("", namespace_of(name)) and caller.sees_counts(name)
                if not (is_covered and self._is_exposed(state, name)):
                    continue
                subject = namespace_of(name) if caller.sees(name) else ""
                group = groups[subject] = groups.get(subject) or _group(subject)
                group.job_count += 1
                response.job_count += 1
                if subject:
                    group.jobs[:] = sorted([*group.jobs, name])[:EXAMPLES]
        largest: list[Group] = []
        async for some in pace.parts(groups.values()):
            largest = sorted(largest + some, key=order)[:GROUPS_SHOWN]
        response.groups.extend(largest)
        put_time(response.scan_time, self._replica.clock.now_ms())
        return response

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


def _group(namespace: str) -> Group:
    where = f" in {namespace}" if namespace else ""
    message = f"a brief outage of the cluster would stop long jobs{where} that have a short lease"
    fix = "tocsin job update JOB --lease 10m"
    return Group(
        stall=job_pb2.Stall(kind="short_lease", subject=namespace, message=message, fix=fix)
    )
