"""Readmits a node that lost its disk, under its old id and with an empty data folder.

The node has forgotten entries that it acknowledged and votes that it cast. It therefore receives
the log at first, but does not campaign or vote, and its acks do not count. The leader restores its
vote when all of these hold (see docs/internals/raft.md):

- The node has connected to every other member, so no earlier process with its id is still connected
  to any of them.
- In a later round of pings (_read_index.py), every other member has answered in the leader's term,
  and those with a vote form a majority without the node. So no later leader exists, and no
  candidate still holds a vote that the node cast and forgot.
- The node has stored the leader's log as it was after that round. So it again holds every entry
  that was committed with the help of its lost acks.

A new member is admitted in the same way. "Every member" refers to one committed configuration, and
the steps start again when that changes.

Once admitted, the node records a vote for the leader in the current term, and announces on its
existing connections that it can vote again. It does not reconnect to announce that, because its
peers would take a closed connection for a failure.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from tocsin_node.raft._frames import Message
from tocsin_node.raft.members import Members

# How often a rejoining node repeats its `rejoin_ready` message, and how often the leader repeats a
# round of pings that some member has not answered.
RETRY_S = 0.25

logger = logging.getLogger(__name__)


class Core(Protocol):
    def now(self) -> float: ...
    def current_term(self) -> int: ...
    def leader_id(self) -> str | None: ...
    def own_term_applied(self) -> bool: ...
    def last_position(self) -> tuple[int, int]: ...
    def is_connected(self, node: Any) -> bool: ...
    def send(self, node: Any, message: Message) -> None: ...
    def vote_for(self, node: Any) -> None: ...


class Rounds(Protocol):
    """The part of `_read_index.Rounds` that rejoining uses."""

    @property
    def begun(self) -> int: ...
    def join(self, future: asyncio.Future[int]) -> None: ...
    def answered(self, node: Any, round_: int) -> bool: ...


@dataclass
class _Admission:
    """The leader's progress in readmitting one node.

    `round` is the number of the ping round that every other member must answer.
    """

    term: int
    round: int
    asked_at: float
    target: int | None = None  # the log index that the node must store before it may vote


class Rejoin:
    """Restores the vote of a node that lost its data. It runs on that node and on the leader.

    Args:
        rejoining: whether this node itself is rejoining, and so cannot vote yet.
        durable_index: returns the last log index that is durable on this node.
        on_admitted: called once when this node regains its vote. It must record that durably before
            it returns.
    """

    def __init__(
        self,
        core: Core,
        members: Members,
        rounds: Rounds,
        *,
        rejoining: bool,
        durable_index: Callable[[], int],
        on_admitted: Callable[[], None],
    ) -> None:
        self.rejoining = rejoining
        self._core = core
        self._members = members
        self._rounds = rounds
        self._durable_index = durable_index
        self._on_admitted = on_admitted
        # For each rejoining peer: the term of its latest ack, and the highest index acknowledged.
        self._match: dict[str, tuple[int, int]] = {}
        self._admissions: dict[str, _Admission] = {}
        self._ready: set[str] = set()  # rejoining peers that are linked to every member
        members.listeners.append(self._restart_admissions)
        self._ready_sent_at = 0.0

    def has_vote(self, node: Any) -> bool:
        """Whether a peer's acks and votes count, which they do unless the peer is rejoining."""
        return node.id not in self._match

    def match_index(self, node: Any) -> int | None:
        """The highest index that a rejoining peer has stored; None for any other peer.

        Acks from an earlier term count as 0, because another leader may have replaced the entries.
        """
        if node.id not in self._match:
            return None
        term, index = self._match[node.id]
        return index if term == self._core.current_term() else 0

    def is_ready(self, node: Any) -> bool:
        """Whether a rejoining peer has reported that it is connected to every member."""
        return node.id in self._ready

    def _restart_admissions(self) -> None:
        self._ready.clear()
        self._admissions.clear()

    def _is_settled(self, index: int) -> bool:
        """Whether the member list at this log index is the current one and is committed."""
        return index == self._members.configuration.index == self._members.committed.index

    def linked(self, node: Any, *, rejoining: bool) -> None:
        """Forgets a peer's progress towards readmission, and records whether it is rejoining."""
        self._admissions.pop(node.id, None)
        self._match.pop(node.id, None)
        self._ready.discard(node.id)
        if rejoining:
            self._match[node.id] = (0, 0)
            logger.warning("node %s is rejoining and cannot vote until it has caught up", node)

    def acked(self, node: Any, index: int) -> None:
        """Records that a rejoining peer has stored this leader's log up to an index."""
        known = self.match_index(node) or 0
        self._match[node.id] = (self._core.current_term(), max(known, index))

    def pump(self) -> None:
        """Does the periodic work of rejoining. Call it often.

        A rejoining node asks the leader for its vote back, and a leader takes the next step in
        readmitting each rejoining peer.
        """
        if self.rejoining:
            self._send_ready()
        for node in self._members.peers:
            if node.id in self._match:
                self._pump(node)

    def _send_ready(self) -> None:
        core = self._core
        leader = next((peer for peer in self._members.peers if peer.id == core.leader_id()), None)
        if leader is None or core.now() - self._ready_sent_at < RETRY_S:
            return
        index = self._members.configuration.index
        if self._is_settled(index) and all(map(core.is_connected, self._members.peers)):
            self._ready_sent_at = core.now()
            ready = {"type": "rejoin_ready", "term": core.current_term(), "configuration": index}
            core.send(leader, ready)

    def handle_ready(self, node: Any, message: Message) -> None:
        if not self._is_settled(message.get("configuration", 0)):
            return
        if node.id in self._match and message["term"] == self._core.current_term():
            self._ready.add(node.id)

    def _pump(self, node: Any) -> None:
        core = self._core
        if not core.own_term_applied() or node.id not in self._ready:
            self._admissions.pop(node.id, None)
            return
        admission = self._admissions.get(node.id)
        if admission is None or admission.term != core.current_term():
            # Start a new round of pings. Only answers to pings sent after the node reported that it
            # is connected to every member allow it to be readmitted.
            admission = _Admission(core.current_term(), self._rounds.begun + 1, core.now())
            self._admissions[node.id] = admission
            self._ask()
        elif admission.target is None and core.now() - admission.asked_at > RETRY_S:
            admission.asked_at = core.now()
            self._ask()
        if admission.target is None and self._all_answered(node, admission.round):
            admission.target = core.last_position()[0]
            logger.info("node %s can vote again once it stores entry %d", node, admission.target)
        if admission.target is not None and (self.match_index(node) or 0) >= admission.target:
            core.send(node, {"type": "admit", "term": admission.term, "index": admission.target})

    def _ask(self) -> None:
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        future.add_done_callback(_ignore)
        self._rounds.join(future)

    def _all_answered(self, node: Any, round_: int) -> bool:
        others = [peer for peer in self._members.peers if peer.id != node.id]
        if not all(self._rounds.answered(peer, round_) for peer in others):
            return False
        voters = 1 + sum(self.has_vote(peer) for peer in others if peer.id in self._members.voters)
        return voters >= self._members.quorum

    def handle_admit(self, node: Any, message: Message) -> None:
        """Restores this node's vote when the leader admits it and the required entry is durable."""
        core = self._core
        if (
            not self.rejoining
            or message["term"] != core.current_term()
            or core.leader_id() != node.id
            or self._durable_index() < message["index"]
        ):
            return
        # This node may have voted in this term before it lost its data. Recording a vote for the
        # leader prevents a second vote for another node, and is safe because the leader has already
        # won the term.
        core.vote_for(node)
        self.rejoining = False
        logger.warning("this node has caught up to entry %d and can vote again", message["index"])
        self._on_admitted()
        for peer in self._members.other_known_nodes():
            core.send(peer, {"type": "votes_again"})


def _ignore(future: asyncio.Future[int]) -> None:
    if not future.cancelled():
        future.exception()
