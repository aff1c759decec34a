"""Turns changes of the Raft state into leadership events for subscribers."""

import logging
from collections.abc import Callable

from tocsin_node.raft.options import LeaderEvent

logger = logging.getLogger("tocsin_node.raft.engine")


class LeaderEvents:
    """Remembers the leadership state last published, and sends subscribers each change to it."""

    def __init__(self, node_id: str) -> None:
        self.subscribers: list[Callable[[LeaderEvent], None]] = []
        # The term in which this node is the serving leader; None while it is not.
        self.serving_term: int | None = None
        self._id = node_id
        self._leader_id: str | None = None

    def publish(self, term: int, leader_id: str | None, *, serving: bool) -> None:
        events: list[LeaderEvent] = []
        if self.serving_term is not None and not (serving and self.serving_term == term):
            events.append(LeaderEvent("deposed", self.serving_term, leader_id))
            self.serving_term = None
        if leader_id != self._leader_id:
            events.append(LeaderEvent("leader_changed", term, leader_id))
            self._leader_id = leader_id
        if serving and self.serving_term is None:
            events.append(LeaderEvent("elected", term, leader_id))
            self.serving_term = term
        for event in events:
            logger.info("%s: %s in term %d, leader %s", self._id, event.kind, term, leader_id)
            for callback in list(self.subscribers):
                callback(event)
