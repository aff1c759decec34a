"""Pauses every queue in use before a restored cluster dispatches anything."""

from __future__ import annotations

import asyncio
from itertools import islice

from tocsin_node.core.command import PauseGate, RequestKey
from tocsin_node.core.model import ScopeKind, ScopeLimits
from tocsin_node.replica import Replica

# `tocsin cluster resume` recognizes these queues by this exact text, and leaves other pauses alone.
PAUSE_NOTE = "restored from a backup; review with tocsin cluster resume"
SCANNED_AT_ONCE = 2_000
PAUSED_AT_ONCE = 200


async def pause_queues(replica: Replica) -> None:
    """Runs before the new incarnation begins, so the next leader completes an interrupted pause.

    The commands are ordinary pauses, which also work on a backup from an older release.
    """
    state, used = replica.state, set[str]()
    queues = state.used_queues()
    while part := list(islice(queues, SCANNED_AT_ONCE)):
        used.update(part)
        await asyncio.sleep(0)
    commands = (
        PauseGate(RequestKey("", b""), ScopeKind.QUEUE, name, True, PAUSE_NOTE)
        for name in sorted(used)
        if not _stays_paused(state.gates.get((ScopeKind.QUEUE, name)))
    )
    while batch := list(islice(commands, PAUSED_AT_ONCE)):
        await replica.execute_many(batch, reserved=True)


def _stays_paused(gate: ScopeLimits | None) -> bool:
    """A pause with an end time is replaced, or its runs would start without a review."""
    return gate is not None and gate.paused and not gate.until_ms
