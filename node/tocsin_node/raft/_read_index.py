"""Lets a leader confirm that it still leads, without writing to the log (Raft's ReadIndex).

In each leadership round, the leader pings every peer. If a majority, including this node, answers
in the leader's term, no later leader existed when the round began. Callers that are waiting when a
round begins share it, and later callers wait for the next, so one round is in flight at a time. An
unanswered round is repeated, because its pings may have been lost.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from tocsin_node.raft._frames import Message
from tocsin_node.raft.members import Members


class Core(Protocol):
    def now(self) -> float: ...
    def current_term(self) -> int: ...
    def is_leader(self) -> bool: ...
    def send(self, node: Any, message: Message) -> None: ...
    def adopt_term(self, node: Any, term: int) -> None: ...


class Rounds:
    """Sends the rounds of pings that confirm a leader, and answers such pings on a follower.

    Args:
        repeat_s: how long to wait for a majority before starting another round.
        fit: returns whether this node is fit to lead, which is sent with each answer.
        has_vote: returns whether a peer's answer counts towards the majority.
    """

    def __init__(
        self,
        core: Core,
        members: Members,
        *,
        repeat_s: float,
        fit: Callable[[], bool],
        has_vote: Callable[[Any], bool] = lambda node: True,
    ) -> None:
        self._has_vote = has_vote
        self._core = core
        self._members = members
        self._repeat_s = repeat_s
        self._fit = fit
        self._term = 0
        self._begun = 0
        self._begun_at = 0.0
        self._confirmed = 0
        self._answered: dict[str, int] = {}
        self._is_fit: dict[str, bool] = {}
        self._waiting: deque[tuple[int, asyncio.Future[int]]] = deque()

    @property
    def begun(self) -> int:
        """The number of the latest round of pings that this leader has started."""
        return self._begun

    def join(self, future: asyncio.Future[int]) -> None:
        """Resolves `future` once a majority answers a round of pings begun after this call.

        The future's result is the number of that round.
        """
        self._term = self._core.current_term()
        self._waiting.append((self._begun + 1, future))

    def answered(self, node: Any, round_: int) -> bool:
        """Whether a peer has answered the ping of round `round_` or of a later round."""
        return self._answered.get(node.id, 0) >= round_

    def is_fit(self, node: Any) -> bool:
        """Whether a peer reported being fit to lead in its latest answer to a ping."""
        return self._is_fit.get(node.id, False)

    def pump(self) -> None:
        """Pings all peers if callers are waiting and the last round is confirmed or overdue."""
        while self._waiting and self._waiting[-1][1].done():
            self._waiting.pop()
        if not self._waiting or not self._core.is_leader():
            return
        now = self._core.now()
        if self._begun > self._confirmed and now - self._begun_at < self._repeat_s:
            return
        self._begun += 1
        self._begun_at = now
        for peer in self._members.peers:
            self._core.send(peer, {"type": "ping", "term": self._term, "round": self._begun})
        self._settle()

    def fail_lost(self, term: int | None, error: Callable[[], Exception]) -> None:
        """Fails the callers that began waiting in a term in which this node no longer leads.

        `term` is the term in which this node leads now, or None if it is not the leader.
        """
        while self._waiting and term != self._term:
            _, future = self._waiting.popleft()
            if not future.done():
                future.set_exception(error())

    def handle_ping(self, node: Any, message: Message) -> None:
        if message["round"] == 0:
            return  # Round 0 is a keep-alive and needs no answer.
        term = self._core.current_term()
        if message["term"] == term:
            answer = {"type": "pong", "term": term, "round": message["round"]}
            self._core.send(node, answer | {"fit": self._fit()})
        elif message["term"] < term:
            self._core.send(node, {"type": "stale_term", "term": term})

    def handle_pong(self, node: Any, message: Message) -> None:
        if message["term"] != self._core.current_term() or not self._core.is_leader():
            return
        if self._begun >= message["round"] > self._answered.get(node.id, 0):
            self._answered[node.id] = message["round"]
            self._is_fit[node.id] = message["fit"]
            self._settle()

    def _settle(self) -> None:
        rounds = (
            self._answered.get(peer.id, 0) * self._has_vote(peer)
            for peer in self._members.voting_peers
        )
        confirmed = self._members.quorum_value(self._begun, rounds)
        if confirmed <= self._confirmed:
            return
        self._confirmed = confirmed
        while self._waiting and self._waiting[0][0] <= confirmed:
            _, future = self._waiting.popleft()
            if not future.done():
                future.set_result(confirmed)
        self.pump()
