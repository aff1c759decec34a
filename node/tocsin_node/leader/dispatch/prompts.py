"""Asks resting workers for a heartbeat before they get runs.

A paced worker can die unnoticed, and a run that is assigned to it waits until the leader releases
it. So only a worker that was heard in the last two seconds is granted runs.

The workers of a `Pool` are prompted in rounds. A round ends when all have answered, or after
`ROUND_MS`. If runs are still ready, the next round is twice as large. A lone run thus wakes two
workers however many there are, while a backlog or many dead workers take only a few rounds.
"""

from collections import OrderedDict
from dataclasses import dataclass, field

from tocsin_node.leader.dispatch.ready import Offer, Pool
from tocsin_node.leader.dispatch.sessions import Session
from tocsin_node.runtime.slicing import ElapsedClock

ROUND_MS = 100
FIRST_SIZE = 2


@dataclass(slots=True)
class _Round:
    size: int
    load: float  # of the first worker that was prompted
    until_ms: int
    prompted: int = 0
    unanswered: set[Session] = field(default_factory=set)
    offers: dict[Offer, None] = field(default_factory=dict)  # to dispatch again when it ends


class Prompts:
    """The rounds of one term.

    Attributes:
        postponed: the offers that wait for the end of a round.
    """

    def __init__(self, clock: ElapsedClock, candidates: dict[Offer, None]) -> None:
        # The latest round of each pool, oldest first. It is kept for a moment after its end.
        self._rounds: OrderedDict[Pool, _Round] = OrderedDict()
        self.postponed: set[Offer] = set()
        self._clock = clock
        self._candidates = candidates
        self._round_of: dict[Session, _Round] = {}

    def delays(self, session: Session, load: float, pool: Pool) -> bool:
        """Whether a worker must wait for the pool's runs. Prompts it if the round has room.

        It waits if it is resting, or if a less loaded worker is about to answer.
        """
        round_ = self._rounds.get(pool)
        if round_ is None or not round_.unanswered:
            if not session.resting:
                return False
            size = FIRST_SIZE if round_ is None else 2 * round_.prompted
            round_ = self._rounds[pool] = _Round(size, load, self._clock.elapsed_ms() + ROUND_MS)
            self._rounds.move_to_end(pool)
        elif not session.resting and load <= round_.load:
            return False
        assert session.offer is not None, "a detached session was ranked"
        round_.offers[session.offer] = None
        self.postponed.add(session.offer)
        if session.resting and round_.prompted < round_.size:
            round_.prompted += 1
            round_.unanswered.add(session)
            self._round_of[session] = round_
            session.stream.prompt()
        return True

    def answered(self, session: Session) -> None:
        if (round_ := self._round_of.pop(session, None)) is not None:
            round_.unanswered.remove(session)
            if not round_.unanswered:
                self._end(round_)

    def expire(self) -> None:
        """Ends overdue rounds, and forgets those that no other has followed."""
        while self.left_ms() == 0:
            pool, round_ = self._rounds.popitem(last=False)
            if round_.unanswered:
                self._end(round_)
                round_.until_ms = self._clock.elapsed_ms() + ROUND_MS
                self._rounds[pool] = round_

    def left_ms(self) -> int | None:
        """How long until `expire` has work, or None if there is no round."""
        if not self._rounds:
            return None
        return max(0, next(iter(self._rounds.values())).until_ms - self._clock.elapsed_ms())

    def _end(self, round_: _Round) -> None:
        while round_.unanswered:
            del self._round_of[round_.unanswered.pop()]
        self._candidates.update(round_.offers)
        self.postponed.difference_update(round_.offers)
