"""Pre-vote: a node polls its peers before an election, so one that cannot win starts no term.

A pre-vote changes no term and no vote. A node refuses a pre-vote if it heard from a leader
recently, so a node that returns from a partition cannot depose the leader.

A node that is unfit to lead (full disk, wrong clock) lets the other nodes try first. If none of
them wins, it starts an election itself, because an unfit leader is better than none.
"""

import random
from collections.abc import Callable
from typing import Any, Protocol

from tocsin_node.raft._frames import Message
from tocsin_node.raft.members import Members

# A node may refuse a candidate whose clock or tzdata it distrusts, but only for this many election
# timeouts after it last heard from a leader.
DOUBT_TIMEOUTS = 4


class Core(Protocol):
    def now(self) -> float: ...
    def current_term(self) -> int: ...
    def is_leader(self) -> bool: ...
    def last_position(self) -> tuple[int, int]: ...
    def send(self, node: Any, message: Message) -> None: ...
    def forget_leader(self) -> None: ...
    def adopt_term(self, node: Any, term: int) -> None: ...


class PreVote:
    """Sends and answers pre-votes.

    Args:
        election_timeout_s: the minimum and maximum election timeout.
        fit: returns whether this node is fit to lead.
        on_won: called when a majority has granted the pre-vote, so that the election can start.
        describe: returns extra fields for the request: this node's wall time, its tzdata version
            and whether its disk is low on space.
        doubts: returns whether this node considers a candidate unfit to lead, even if the candidate
            reports that it is fit.
    """

    def __init__(
        self,
        core: Core,
        members: Members,
        *,
        election_timeout_s: tuple[float, float],
        fit: Callable[[], bool],
        on_won: Callable[[], None],
        describe: Callable[[], Message] = dict,
        doubts: Callable[[Any, Message], bool] = lambda node, message: False,
    ) -> None:
        self._core = core
        self._members = members
        self._timeout_s = election_timeout_s
        self._fit = fit
        self._describe = describe
        self._doubts = doubts
        self._on_won = on_won
        self._heard_leader_at = core.now() - election_timeout_s[0]
        self._round = 0
        self._round_term = 0
        self._round_ends = 0.0
        self._granted: set[Any] = set()
        self._due_at: float | None = None

    def heard_leader(self) -> None:
        """Records a message from the current leader, and abandons any pre-vote in progress."""
        self._heard_leader_at = self._core.now()
        self._due_at = None
        self._round_term = 0

    def lost_leader(self) -> None:
        """Treats the election timeout as expired, because the link to the leader has closed.

        If the leader was killed, all its links close at once and an election can start early. If
        only this node's link failed, the other nodes still hear the leader and refuse the pre-vote.
        """
        self._heard_leader_at = self._core.now() - self._timeout_s[0]

    def may_stand(self) -> bool:
        """Returns whether this node, whose election timeout has expired, may start an election.

        It may once a majority has granted its pre-vote. Until then, this method starts a new round
        of pre-vote requests whenever none is running.
        """
        if self._members.alone:
            return True
        now = self._core.now()
        if self._due_at is None:
            self._due_at = now
        if self._round_term == self._core.current_term() + 1 and now < self._round_ends:
            return self._is_won()
        self._round_term = 0
        if not self._fit() and now < self._due_at + self._timeout_s[1]:
            return False
        self._ask(now)
        return False

    def handle_question(self, node: Any, message: Message) -> None:
        granted = self._would_vote(node, message)
        if granted and node.id < self._members.own.id:
            # If two nodes grant each other's pre-votes, both stand and split the vote. So the one
            # with the higher ID ignores the replies to its current round.
            self._round += 1
            self._granted.clear()
            if self._due_at is None:  # It has not asked yet, so it sits out one round.
                self._round_term = self._core.current_term() + 1
                self._round_ends = self._core.now() + 0.4 * self._timeout_s[0]
        self._core.send(
            node,
            {
                "type": "pre_vote_reply",
                "term": self._core.current_term(),
                "round": message["round"],
                "granted": granted,
            },
        )

    def handle_reply(self, node: Any, message: Message) -> None:
        if message["term"] > self._core.current_term():
            self._core.adopt_term(node, message["term"])
            return
        if message["round"] != self._round or not message["granted"]:
            return
        self._granted.add(node.id)
        if self._round_term == self._core.current_term() + 1 and self._is_won():
            self._on_won()

    def _ask(self, now: float) -> None:
        self._core.forget_leader()
        self._round += 1
        self._round_term = self._core.current_term() + 1
        # Peers refuse pre-votes until their own election timeouts expire, so end this round of
        # requests after a short random time and ask again.
        self._round_ends = now + self._timeout_s[0] * random.uniform(0.2, 0.4)  # noqa: S311
        self._granted.clear()
        index, term = self._core.last_position()
        question = {
            "type": "pre_vote",
            "term": self._round_term,
            "round": self._round,
            "last_log_index": index,
            "last_log_term": term,
            "fit": self._fit(),
        } | self._describe()
        for peer in self._members.voting_peers:
            self._core.send(peer, dict(question))

    def _is_won(self) -> bool:
        return len(self._granted.intersection(self._members.voters)) + 1 >= self._members.quorum

    def _would_vote(self, node: Any, message: Message) -> bool:
        core = self._core
        if message["term"] <= core.current_term() or core.is_leader():
            return False
        if core.now() - self._heard_leader_at < self._timeout_s[0]:
            return False
        index, term = core.last_position()
        theirs, ours = (message["last_log_term"], message["last_log_index"]), (term, index)
        if theirs != ours or not self._fit():
            return theirs >= ours
        # This node is fit to lead and its log is as up to date as the candidate's, so it could win
        # the election itself. It therefore refuses a candidate that reports being unfit. It also
        # refuses a candidate whose clock or tzdata it distrusts, but only for DOUBT_TIMEOUTS
        # election timeouts, because such a leader is better than none.
        in_time = core.now() - self._heard_leader_at < DOUBT_TIMEOUTS * self._timeout_s[1]
        return bool(message["fit"]) and not (in_time and self._doubts(node, message))
