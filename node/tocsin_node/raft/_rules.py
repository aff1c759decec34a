"""Safety checks on the messages between PySyncObj and the transport.

PySyncObj alone can lose acknowledged entries in three ways. These rules prevent them:

- A follower delays ("holds") a successful ack until its entries are durable. PySyncObj assumes that
  the leader's own copy is durable, so a leader sets aside ("parks") a follower's ack until it has
  synced those entries itself. While an ack is delayed, a copy that acknowledges no entries is
  passed on instead, so that the leader does not take the follower for dead because a disk is slow.
- Acks carry their term, and an ack from another term is ignored, because the follower may have
  truncated the entry since.
- A follower never truncates entries that match the leader's. Otherwise a duplicated or reordered
  message would remove later entries that were acknowledged and perhaps committed.

The rules also count each peer's vote only once.
"""

import logging
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from tocsin_node.raft.errors import LogConflict
from tocsin_node.raft.storage.journal import Journal

Message = dict[str, Any]
Deliver = Callable[[Any, Message], None]

logger = logging.getLogger(__name__)


class Core(Protocol):
    def current_term(self) -> int: ...
    def is_leader(self) -> bool: ...
    def commit_index(self) -> int: ...
    def can_advance(self) -> bool: ...
    def match_index(self, node: Any) -> int | None: ...
    def next_index(self, node: Any) -> int: ...
    def keep_next_index(self, node: Any, index: int) -> None: ...
    def send(self, node: Any, message: Message) -> None: ...


class MessageRules:
    """Filters the messages that PySyncObj receives and sends, so that no acked entry is lost.

    Args:
        on_progress: called after each message that may have given PySyncObj work to do.
        committed_at_start: the highest index that was known to be committed before the node last
            started.
    """

    def __init__(
        self,
        core: Core,
        journal: Journal,
        on_progress: Callable[[], None],
        *,
        committed_at_start: int = 0,
    ) -> None:
        self._committed_at_start = committed_at_start
        self._core = core
        self._journal = journal
        self._on_progress = on_progress
        # This node's acks for entries that it has not synced yet.
        self._held: deque[tuple[Any, Message]] = deque()
        # Each peer's latest ack for entries that this leader has not synced yet.
        self._parked: dict[Any, tuple[Message, Deliver]] = {}
        # For each peer that has rejected entries since its last successful ack: the term, and the
        # lowest index from which it asked the leader to resend.
        self.refused: dict[Any, tuple[int, int]] = {}
        self._votes_term = 0
        self._voters: set[Any] = set()

    def outgoing(self, node: Any, message: Message) -> bool:
        """Returns whether a message may be sent now, and adds the current term to an ack.

        An ack for entries that are not durable yet is kept back, and `release` sends it later.
        """
        if message["type"] != "next_node_idx":
            return True
        message.setdefault("term", self._core.current_term())
        if not message["success"] or self._is_durable(message):
            return True
        waits = any(held_node == node for held_node, _ in self._held)
        self._held.append((node, message))
        if waits:
            self._core.send(node, message | {"success": False, "reset": False})
        return False

    def release(self) -> None:
        """Handles the acks that were waiting for a journal sync. Call it after each sync.

        For the entries that are now durable on this node, a follower sends its delayed acks, and a
        leader counts the followers' acks that it had set aside.
        """
        term = self._core.current_term()
        while self._held and (
            self._held[0][1]["term"] != term or self._is_durable(self._held[0][1])
        ):
            node, ack = self._held.popleft()
            if ack["term"] == term:
                self._core.send(node, ack)
        for node in list(self._parked):
            parked, deliver = self._parked[node]
            if self._is_durable(parked):
                del self._parked[node]
                self._ack(node, parked, deliver)

    def forget(self, node: Any) -> None:
        """Drops any ack that was set aside for a peer that has lost its data or left the group."""
        self._parked.pop(node, None)

    def peers_ahead(self, index: int) -> list[str]:
        """Returns the ids of peers that acknowledged entry `index` before this leader synced it."""
        term = self._core.current_term()
        return [
            node.id
            for node, (ack, _) in self._parked.items()
            if ack["term"] == term and ack["next_node_idx"] > index
        ]

    def _is_durable(self, ack: Message) -> bool:
        return bool(ack["next_node_idx"] - 1 <= self._journal.durable_index)

    def incoming(self, node: Any, message: Message, deliver: Deliver) -> None:
        """Passes a peer's message to PySyncObj through `deliver`, possibly changed, or drops it."""
        kind = message.get("type")
        if kind == "append_entries" and "prevLogIdx" in message:
            self.append(node, message, deliver)
        elif kind == "next_node_idx":
            self._ack(node, message, deliver)
            if not self._core.can_advance():
                # Like most acks, this one leaves nothing to commit or send, so do not wake the
                # engine.
                return
        elif kind == "response_vote":
            self._vote(node, message, deliver)
        elif kind in ("request_vote", "timeout_now"):
            deliver(node, message)
        elif kind == "stale_term":
            self.adopt_term(node, message["term"], deliver)
        else:
            # PySyncObj's other messages, such as forwarded commands and entries split into chunks,
            # are never sent by Tocsin nodes.
            logger.warning("node %s sent an unexpected message of type %r; dropped", node, kind)
            return
        self._on_progress()

    def append(self, node: Any, message: Message, deliver: Deliver) -> None:
        """Handles log entries or a heartbeat. Unlike `incoming`, it does not wake the engine."""
        term = self._core.current_term()
        if message["term"] < term:
            self._core.send(node, {"type": "stale_term", "term": term})
            return
        matched = message["prevLogIdx"]
        if matched is None or self._journal.term_at(matched) != message["prevLogTerm"]:
            if matched is not None and message["prevLogTerm"] is not None:
                self.check_leader_entry(node, matched, message["prevLogTerm"])
            if message["entries"]:
                self.check_leader_entry(node, *message["entries"][-1][1:])
            # The logs do not match, so PySyncObj rejects the message and replies with the index
            # from which the leader should resend.
            deliver(node, message)
            return
        entries = message["entries"]
        held = 0
        for _, index, entry_term in entries:
            if self._journal.term_at(index) != entry_term:
                break
            matched = index
            held += 1
        if held == len(entries) and self._journal.last_index > matched:
            # This node already has all of the message's entries, and more after them. Deliver a
            # heartbeat without a log position instead, so that PySyncObj truncates nothing. The
            # entries after `matched` may differ from the leader's, so do not commit past it.
            commit_index = min(message["commit_index"], matched)
            heartbeat = {"type": "append_entries", "term": message["term"]}
            deliver(node, heartbeat | {"commit_index": commit_index})
            ack = {"type": "next_node_idx", "next_node_idx": matched + 1}
            self._core.send(node, ack | {"reset": False, "success": True})
            return
        if held < len(entries):
            self.check_leader_entry(node, *entries[held][1:])
        rest = {
            "entries": entries[held:],
            "prevLogIdx": matched,
            "prevLogTerm": self._journal.term_at(matched),
        }
        deliver(node, message | rest)

    def check_leader_entry(self, leader: Any, index: int, term: int) -> None:
        """Raises LogConflict if an entry of the current leader contradicts a committed one."""
        journal = self._journal
        committed = max(self._core.commit_index(), self._committed_at_start)
        own = journal.term_at(max(index, journal.first_index))
        if index > committed or own is None:
            return
        # If this node has compacted the entry at `index`, `own` is the term of a later entry, the
        # first in its log. Terms never decrease along a log, so in that case only a leader's term
        # above `own` is a conflict.
        if term > own if index < journal.first_index else term != own:
            raise LogConflict(
                f"entry {index} (term {term}) of leader {leader} conflicts with this node's log,"
                f" which is committed up to entry {committed}. Another node has probably lost data."
                " This node's data folder is intact and may hold the only copy of acknowledged"
                " writes: move it to a safe place, then start the node with --rejoin"
            )

    def _ack(self, node: Any, message: Message, deliver: Deliver) -> None:
        if message.get("term") != self._core.current_term() or not self._core.is_leader():
            return
        if message["success"] and not self._is_durable(message):
            parked, _ = self._parked.get(node, (message, deliver))
            if (parked["term"], parked["next_node_idx"]) <= (
                message["term"],
                message["next_node_idx"],
            ):
                self._parked[node] = (message, deliver)
            message = message | {"success": False, "reset": False}
        if message["reset"]:
            # The follower has rejected entries. Resend from the lowest index that it has asked for
            # so far: it also rejects the later messages that were in flight, and those rejections
            # must not raise its next index.
            term, lowest = self.refused.get(node, (0, 0))
            if term == message["term"]:
                message = message | {"next_node_idx": min(lowest, message["next_node_idx"])}
            self.refused[node] = (message["term"], message["next_node_idx"])
        elif message["success"]:
            self.refused.pop(node, None)
        sent_up_to = self._core.next_index(node)
        deliver(node, message)
        if message["success"] and not message["reset"]:
            # PySyncObj has just moved the peer's next index back to the acknowledged position.
            # Restore it, or the entries in flight would be sent again.
            self._core.keep_next_index(node, sent_up_to)
        # A delayed rejection must not move the peer's next index back to entries that it has
        # already acknowledged. If those entries were compacted, the leader would offer the peer a
        # snapshot forever.
        self._core.keep_next_index(node, (self._core.match_index(node) or 0) + 1)

    def _vote(self, node: Any, message: Message, deliver: Deliver) -> None:
        # PySyncObj counts replies, not voters, so drop a peer's duplicate votes.
        if message["term"] != self._votes_term:
            self._votes_term = message["term"]
            self._voters.clear()
        if node not in self._voters:
            self._voters.add(node)
            deliver(node, message)

    def adopt_term(self, node: Any, term: int, deliver: Deliver) -> None:
        """Advances this node to a peer's newer term, as a follower with no known leader."""
        if term > self._core.current_term():
            # Deliver a fake vote request that cannot be granted, so that PySyncObj adopts its term
            # and does nothing else.
            nothing = {"last_log_index": -1, "last_log_term": -1}
            deliver(node, {"type": "request_vote", "term": term} | nothing)
