"""Stores the state with which shards forward events to subscriptions to all namespaces."""

from collections import deque

from tocsin_node.core.model import Job
from tocsin_node.core.relay import Position, Relayed
from tocsin_node.core.store.undelivered import Subjects

BATCH_LABEL_CHARS = 50_000  # a batch ends once its labels and descriptions have this size


class Relay:
    """The replicated state for forwarding events to the home shard. It is empty without shards."""

    def __init__(self) -> None:
        # Used in shards other than home: copies of the home shard's subscriptions to all
        # namespaces, without their payloads.
        self.copies: dict[str, Job] = {}
        # The events that the home shard has not yet confirmed receiving, oldest first.
        self.outbox: deque[Relayed] = deque()
        self.success_count = 0  # how many of those are successes
        self.subjects = Subjects()  # what those events are about
        # By subscription, how many events were dropped because the outbox was full.
        self.dropped: dict[str, int] = {}
        # In the home shard: by shard id, the position of the newest event received from that shard.
        self.received: dict[int, Position] = {}

    def append(self, relayed: Relayed) -> None:
        self.outbox.append(relayed)
        self.success_count += relayed.is_success
        if relayed.event is not None:
            self.subjects.add(relayed.subscription, [relayed.event])

    def remove_oldest(self) -> None:
        relayed = self.outbox.popleft()
        self.success_count -= relayed.is_success
        if relayed.event is not None:
            self.subjects.remove(relayed.subscription, [relayed.event])

    def batch(self, count: int) -> tuple[Relayed, ...]:
        """The oldest events. Successes do not count, so they put no event in a later batch."""
        events: list[Relayed] = []
        label_chars = 0
        for each in self.outbox:
            events.append(each)
            count -= not each.is_success
            label_chars += each.event.label_chars if each.event else 0
            if not count or label_chars >= BATCH_LABEL_CHARS:
                break
        return tuple(events)
