"""Decides when a worker leaves a ready run to one that is less likely to fail it.

The run stays in the ready order, so it keeps its priority and its namespace's turn. A worker that
is left with nothing to take steps aside until the next pass, and the next least loaded one is
asked.
"""

from tocsin_node.leader.dispatch.prompts import Prompts
from tocsin_node.leader.dispatch.ready import ReadyOrder, Ticket
from tocsin_node.leader.dispatch.sessions import Session, Sessions
from tocsin_node.replica import Replica

# A retry stops waiting for busy workers once it has been ready for this long, and none of them has
# taken a run for as long. While they do take runs, its turn comes like that of any other run.
PATIENCE_MS = 15 * 60_000
RECHECK_MS = 1_000  # nothing reports that a better worker has left, or that patience has run out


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

    def refers(self, sessions: Sessions, session: Session, ticket: Ticket) -> bool:
        """Whether a worker must leave a run to a better one."""
        failures, now_ms = sessions.failures, self._replica.clock.now_ms()
        own = failures.suspicion(session, ticket.run, ticket.spec, now_ms)
        if not any(own):
            return False
        may_wait = own.has_streak and failures.is_retry(ticket.run)
        for other in sessions.of_offers(self._ready.pool_of(ticket.spec, ticket.features).offers):
            is_free = self._is_free(other)
            if not (is_free or may_wait):
                continue
            theirs = failures.suspicion(other, ticket.run, ticket.spec, now_ms)
            if is_free and theirs < own:
                return True
            if may_wait and not theirs.has_streak and self._is_worth_waiting_for(other, ticket):
                return True
        return False

    def recall(self, sessions: Sessions) -> None:
        """Lets the workers that have stepped aside look for runs again."""
        for session in self.aside:
            if session.offer is not None:
                sessions.rerank(session)
                self._ready.candidates[session.offer] = None
        self.aside.clear()

    def _is_free(self, session: Session) -> bool:
        is_silent = session.prompted and session.offer not in self._prompts.postponed
        return session.free() > 0 and session.has_room() and not is_silent

    def _is_worth_waiting_for(self, session: Session, ticket: Ticket) -> bool:
        if session.draining or session.quiet or session.stuck >= session.slots:
            return False
        clock = self._replica.clock
        ready_for_ms = clock.now_ms() - self._replica.state.runs[ticket.run].ready_time_ms
        return min(ready_for_ms, clock.elapsed_ms() - session.assigned_ms[1]) < PATIENCE_MS
