"""Keeps the access logs of removed shards in the home shard. Events keep their sequence numbers."""

from tocsin_node.core.command import KeepEvents
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.store.state import State

# The most access log events that are kept for all removed shards together. That is enough for one
# shard's full log.
KEPT_MAX = 300_000


def keep_events(state: State, command: KeepEvents) -> Result:
    """Stores access log events of a shard that is being removed, skipping those already stored.

    Above `KEPT_MAX` events in total, the oldest events of the longest stored log are evicted.
    """
    access = state.access
    for event in command.events:
        if event.sequence > access.last_kept(command.shard):
            access.keep(command.shard, event)
    parts = [part for log in access.removed_logs.values() for part in log.parts()]
    for _ in range(sum(part.count for part in parts) - KEPT_MAX):
        # A snapshot knows a log's place and last sequence number only from the events that remain.
        if (longest := max(parts, key=lambda part: part.count)).count > 1:
            longest.evict_oldest()
    return Applied()
