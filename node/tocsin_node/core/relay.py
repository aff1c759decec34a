"""The record of an event that a shard forwards to the home shard.

Subscriptions to all namespaces live in the home shard, so other shards queue their events in an
outbox and send them there. See rules/sharding/relay.py.
"""

from tocsin_node.core.model import Event, Record

# An event's place in a shard's outbox: the index of the log entry that queued the event, and the
# event's number within that entry. Positions only rise, even across a restore.
Position = tuple[int, int]


class Relayed(Record, frozen=True):
    """An event for a subscription in the home shard.

    If `event` is None, the record instead reports that `dropped_count` events were dropped because
    the outbox was full.
    """

    position: Position
    subscription: str
    uid: int  # the subscription's uid
    event: Event | None
    dropped_count: int = 0

    @property
    def is_success(self) -> bool:
        return self.event is not None and self.event.is_success
