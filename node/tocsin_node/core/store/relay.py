"""Stores the state with which shards forward events to subscriptions to all namespaces."""

from __future__ import annotations

from collections import deque

from tocsin_node.core.model import Job
from tocsin_node.core.relay import Position, Relayed


class Relay:
    """The replicated state for forwarding events to the home shard. It is empty without shards."""

    def __init__(self) -> None:
        # Used in shards other than home: copies of the home shard's subscriptions to all
        # namespaces, without their payloads.
        self.copies: dict[str, Job] = {}
        # The events that the home shard has not yet confirmed receiving, oldest first.
        self.outbox: deque[Relayed] = deque()
        # By subscription, how many events were dropped because the outbox was full.
        self.dropped: dict[str, int] = {}
        # In the home shard: by shard id, the position of the newest event received from that shard.
        self.received: dict[int, Position] = {}
