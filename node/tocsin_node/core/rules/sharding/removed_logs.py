"""Keeps the access logs of removed shards in the home shard, with their own sequence numbers."""

from __future__ import annotations

from tocsin_node.core.command import KeepEvents
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.store.state import State

KEPT_MAX = 300_000  # events of all removed shards together; one shard's full log fits


def keep_events(state: State, command: KeepEvents) -> Result:
    """Appends the events that are new. Beyond the limit, the longest log loses its oldest."""
    access = state.access
    for event in command.events:
        if event.sequence > access.last_kept(command.shard):
            access.keep(command.shard, event)
    parts = [part for log in access.removed_logs.values() for part in log.parts()]
    for _ in range(sum(part.count for part in parts) - KEPT_MAX):
        max(parts, key=lambda part: part.count).evict_oldest()
    return Applied()
