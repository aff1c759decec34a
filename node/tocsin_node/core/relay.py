"""The record in which an event travels from its shard to a subscription to all namespaces."""

from __future__ import annotations

from tocsin_node.core.model import Event, Record

# The index of the entry that queued an event, and its number within that entry. A shard's
# positions only rise, also across a restore.
Position = tuple[int, int]


class Relayed(Record, frozen=True):
    """An event for a subscription in the home shard, or a count of events that had no room."""

    position: Position
    subscription: str
    uid: int  # of the subscription
    event: Event | None
    dropped_count: int = 0
