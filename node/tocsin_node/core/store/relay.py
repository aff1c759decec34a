"""Stores what a subscription to all namespaces needs on a cluster with shards."""

from __future__ import annotations

from collections import deque

from tocsin_node.core.model import Job
from tocsin_node.core.relay import Position, Relayed


class Relay:
    """The replicated state of rules/sharding/relay.py. It is empty in a cluster without shards."""

    def __init__(self) -> None:
        # In a shard other than home: home's subscriptions to all namespaces, without payloads.
        self.copies: dict[str, Job] = {}
        self.outbox: deque[Relayed] = deque()  # not yet confirmed by home, oldest first
        self.dropped: dict[str, int] = {}  # by subscription, the events that found the outbox full
        self.received: dict[int, Position] = {}  # at home, the newest position of each shard
