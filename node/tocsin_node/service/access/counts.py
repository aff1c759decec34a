"""Restricts the counts in a node's status to the namespaces that the caller may read."""

from __future__ import annotations

from tocsin.v1 import cluster_pb2
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.slicing import TimeSlice


async def restrict_status(
    status: cluster_pb2.GetStatusResponse, state: State, caller: Caller, time_slice: TimeSlice
) -> None:
    """Leadership and membership stay visible: every client needs them to find the leader."""
    if caller.sees_totals:
        return
    for field in ("alarms", "restored", "worker_count", "process_id"):
        status.ClearField(field)
    namespaces = caller.scopes[Role.VIEWER]
    status.job_count = sum(state.jobs_by_namespace[name] for name in namespaces)
    status.alert_count = status.dead_letter_count = status.active_run_count = 0
    if not status.job_count:
        return
    prefixes = tuple(f"{name}/" for name in namespaces)
    alerts = await _matching(
        [*state.alerts.raised, *state.alerts.unplannable], prefixes, time_slice
    )
    status.alert_count = len(set(alerts))
    failed = await _matching(list(state.failed), prefixes, time_slice)
    status.dead_letter_count = sum(len(state.failed.get(job, ())) for job in failed)
    status.active_run_count = len(await _matching(state.unfinished(), prefixes, time_slice))


async def _matching(
    names: list[str], prefixes: tuple[str, ...], time_slice: TimeSlice
) -> list[str]:
    return [
        name async for part in time_slice.parts(names) for name in part if name.startswith(prefixes)
    ]
