"""Restricts the counts in a node's status to the namespaces that the caller may read."""

from __future__ import annotations

import asyncio

from tocsin.v1 import cluster_pb2
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import Caller, Role

SLICE_NAMES = 5_000  # checked between two turns of the event loop


async def restrict_status(
    status: cluster_pb2.GetStatusResponse, state: State, caller: Caller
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
    alerts = await _matching([*state.alerts.raised, *state.alerts.unplannable], prefixes)
    status.alert_count = len(set(alerts))
    failed = await _matching(list(state.failed), prefixes)
    status.dead_letter_count = sum(len(state.failed.get(job, ())) for job in failed)
    for at, name in enumerate(await _matching(state.unfinished(), prefixes), 1):
        status.active_run_count += name in state.leases or name in state.waiting
        if at % SLICE_NAMES == 0:
            await asyncio.sleep(0)


async def _matching(names: list[str], prefixes: tuple[str, ...]) -> list[str]:
    found: list[str] = []
    for start in range(0, len(names), SLICE_NAMES):
        found += [name for name in names[start : start + SLICE_NAMES] if name.startswith(prefixes)]
        await asyncio.sleep(0)
    return found
