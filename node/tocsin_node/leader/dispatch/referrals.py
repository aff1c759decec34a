"""Decides when a worker leaves a ready run to one that is less likely to fail it.

A run goes to a better worker if one has a free slot. It waits for a busy one only if the free
workers would waste its attempt, which failures.py judges. The run stays in the ready order, so it
keeps its priority and its namespace's turn. Retries are filed by `RetryKind`, so that passing over
one that waits hides only the retries that wait for the same reason.

A worker that is left with nothing to take steps aside until the next pass, and the next least
loaded one is asked.

During an outage every worker is suspect, and looking for a better one among all of them would make
each start cost as much as the fleet is large. So a worker is compared with a few others, which take
turns and come from different machines. That is enough for a preference. A retry that may wait must
find even a single healthy worker, so its search covers the fleet, but continues where the last one
stopped.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter
from weakref import WeakKeyDictionary

from tocsin_node.leader.dispatch.failures import RetryKind, Suspicion
from tocsin_node.leader.dispatch.prompts import Prompts
from tocsin_node.leader.dispatch.ready import Pool, ReadyOrder, Ticket
from tocsin_node.leader.dispatch.sessions import Session, Sessions
from tocsin_node.replica import Replica

COMPARED = 8  # how many workers take their turn in one comparison
# A retry that may hold up other runs of its job stops waiting once the doubted worker has failed
# nothing for this long, and the busy one has taken no run. The doubted worker may have recovered,
# and no other run could show that.
PATIENCE_MS = 15 * 60_000
RECHECK_MS = 1_000  # nothing reports that a better worker has left, or that patience has run out


class _Rounds:
    """Chooses the workers of a pool with which a suspect is compared.

    A round lasts until every worker has had its turn. Only its start reads the whole fleet.
    """

    def __init__(self) -> None:
        self._fleet: list[Session] = []
        self._turns: Iterator[Session] = iter(())
        # For each kind of retry, the workers that no search of this round has ruled out.
        self._untried: dict[RetryKind, list[Session]] = {}

    def others(self, fleet: Iterable[Session], waiting: RetryKind | None) -> Iterator[Session]:
        """Yields workers until the caller has found a better one.

        Args:
            waiting: the kind of the run, if it would rather wait than go to the suspect.
        """
        yield from self._search(waiting)
        few = list(islice(self._turns, COMPARED))
        yield from few
        if len(few) < COMPARED:
            self._begin(fleet)
            yield from list(islice(self._turns, COMPARED))
            yield from self._search(waiting)

    def _search(self, kind: RetryKind | None) -> Iterator[Session]:
        if kind is None:
            return
        if kind not in self._untried:
            self._untried[kind] = self._fleet.copy()
        untried = self._untried[kind]
        while untried:
            yield untried[-1]
            untried.pop()  # The caller has asked for another, so that one was no better.

    def _begin(self, fleet: Iterable[Session]) -> None:
        self._fleet = _alternating_machines(fleet)
        self._turns = iter(self._fleet)
        self._untried.clear()


class Referrals:
    """The referrals of one term.

    Attributes:
        aside: the workers that left a run to another in the last pass.
    """

    def __init__(self, replica: Replica, ready: ReadyOrder, prompts: Prompts) -> None:
        self.aside: dict[Session, None] = {}
        self._replica = replica
        self._ready = ready
        self._prompts = prompts
        self._rounds = WeakKeyDictionary[Pool, _Rounds]()

    def refers(self, sessions: Sessions, session: Session, ticket: Ticket) -> bool:
        """Whether a worker must leave a run to a better one."""
        failures, now_ms = sessions.failures, self._replica.clock.now_ms()
        own = failures.suspicion(session, ticket, now_ms)
        if not any(own):
            return False
        if own.doubt and failures.awaits_workers(now_ms):
            return True
        pool = self._ready.pool_of(ticket.spec, ticket.features)
        if pool not in self._rounds:
            self._rounds[pool] = _Rounds()
        waiting = ticket.retry if own.doubt else None
        others = self._rounds[pool].others(sessions.of_offers(pool.offers), waiting)
        return any(self._is_better(sessions, other, session, own, ticket) for other in others)

    def recall(self, sessions: Sessions) -> None:
        """Lets the workers that have stepped aside look for runs again."""
        for session in self.aside:
            if session.offer is not None:
                sessions.rerank(session)
                self._ready.candidates[session.offer] = None
        self.aside.clear()

    def _is_better(
        self, sessions: Sessions, other: Session, session: Session, own: Suspicion, ticket: Ticket
    ) -> bool:
        """Whether a run goes to `other` rather than to `session`, whose suspicion is `own`."""
        if other.offer is None:
            return False  # It has left since the round began.
        theirs = sessions.failures.suspicion(other, ticket, self._replica.clock.now_ms())
        if self._is_free(other):
            return theirs < own
        if theirs.doubt >= own.doubt or not _may_get_a_slot(other):
            return False
        return self._has_patience(sessions, other, session, ticket)

    def _is_free(self, session: Session) -> bool:
        is_silent = session.prompted and session.offer not in self._prompts.postponed
        return session.free() > 0 and session.has_room() and not is_silent

    def _has_patience(
        self, sessions: Sessions, busy: Session, doubted: Session, ticket: Ticket
    ) -> bool:
        assert ticket.retry is not None, "only a retry waits"
        if not ticket.retry.may_hold_up_others:
            return True
        clock = self._replica.clock
        since_failure_ms = clock.now_ms() - sessions.failures.failed_ms(doubted, ticket.spec)
        _, assigned_ms = busy.assigned_ms
        return min(since_failure_ms, clock.elapsed_ms() - assigned_ms) < PATIENCE_MS


def _may_get_a_slot(session: Session) -> bool:
    return not (session.draining or session.quiet or session.stuck >= session.slots)


def _alternating_machines(fleet: Iterable[Session]) -> list[Session]:
    """Orders workers: the first process of each machine, then the second of each, and so on."""
    counts, positions = Counter[str](), dict[Session, int]()
    for session in sorted(fleet, key=attrgetter("turn")):
        counts[session.machine_name] += 1
        positions[session] = counts[session.machine_name]
    return sorted(positions, key=positions.__getitem__)
