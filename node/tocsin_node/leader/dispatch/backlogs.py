"""Tells workers that serve several shards whether runs wait for them in this one.

A worker has a "backlog" while runs that it could take are ready. The start of a backlog is reported
at once. Its end is reported only to a worker that has free slots, so a backlog that comes and goes
does not cause a message to every worker each time.

Sessions are grouped by `Offer`: the queues, handlers and features that their workers support.
"""

import functools
from collections.abc import Callable, Container, Iterable
from typing import TYPE_CHECKING

from tocsin_node.leader.dispatch.ready import SKIPS_MAX, Offer, ReadyOrder

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.sessions import Session


class Backlogs:
    """Tells each worker that serves several shards whether runs wait for it (a "backlog").

    Args:
        wake: wakes the dispatcher, which then calls `note` and `report`.

    Attributes:
        is_used: whether any worker has subscribed. It stays false in a cluster without shards.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.is_used = False
        self._wake = wake
        # The sessions for which no ready runs are waiting, grouped by the queues and handlers that
        # they serve (their `Offer`).
        self._without: dict[Offer, dict[Session, None]] = {}
        self._offers: dict[Offer, None] = {}  # keys of `_without` for which runs may now be ready
        # sessions whose ready runs may all have been taken
        self._sessions: dict[Session, None] = {}

    def follow(self, session: Session) -> None:
        if session.offer is not None:
            self.is_used = True
            self._without.setdefault(session.offer, {})[session] = None
            self._offers[session.offer] = None
            self._wake()

    def forget(self, session: Session, offer: Offer) -> None:
        self._sessions.pop(session, None)
        if (others := self._without.get(offer)) is not None:
            others.pop(session, None)
            if not others:
                del self._without[offer]

    def clear(self) -> None:
        for table in (self._without, self._offers, self._sessions):
            table.clear()

    def check(self, session: Session) -> None:
        """Makes the next `report` check whether ready runs still wait for this session."""
        self._sessions[session] = None
        self._wake()

    def note(self, candidates: Iterable[Offer]) -> None:
        """Notes which groups of workers may have new ready runs, for the next `report`.

        Call this before the dispatcher picks runs, because picking removes entries from
        `ReadyOrder.candidates`.
        """
        self._offers.update(dict.fromkeys(candidates))

    def report(self, ready: ReadyOrder, postponed: Container[Offer]) -> None:
        """Tells workers that runs have begun to wait for them, or that none wait any longer.

        Call this after the dispatcher has picked runs for the free slots. The runs of `postponed`
        offers wait only for the answer to a prompt, which is no reason to wake all their workers.
        """

        @functools.cache
        def has_runs(offer: Offer) -> bool:
            ready.skips_left = SKIPS_MAX
            return ready.next_queue(offer) is not None or ready.skips_left <= 0

        offers, self._offers = self._offers, {}
        for offer in offers:
            if offer in self._without and offer not in postponed and has_runs(offer):
                for session in self._without.pop(offer):
                    session.has_backlog = True
                    session.stream.report_backlog(ready=True)
                    self._sessions[session] = None
        for session in list(self._sessions):
            assert session.offer is not None, "a detached session was not forgotten"
            if session.granting:
                # Runs are being granted to this worker. If it were told that no more runs wait in
                # this shard, it would withdraw the free slots that those grants are about to use.
                continue
            if not has_runs(session.offer):
                session.has_backlog = False
                session.stream.report_backlog(ready=False)
                self._without.setdefault(session.offer, {})[session] = None
            elif session.free() > 0:
                continue
            del self._sessions[session]
