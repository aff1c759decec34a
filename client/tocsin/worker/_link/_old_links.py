"""Decides how long a disconnected worker relies on the connections that it already has.

An open connection saves a busy leader a TLS handshake. But a proxy can stop passing data on all of
them while TCP stays up, and to the worker that looks like a slow node. A connection is therefore in
doubt from the end of a session, or from a dial that timed out, until a node answers on it.

`lease_left` is the number of seconds until the worker's first lease ends.
"""

from collections.abc import Iterable

from tocsin._transport.link import SUSPECT_AFTER, Link

TIMEOUTS_MAX = 2  # dials in a row, after which even an idle worker opens new connections
# The seconds of a lease that must be left to try a first connection in doubt, and a second one.
FIRST_TRY_NEEDS = 3.0
SECOND_TRY_NEEDS = 20.0


class OldLinks:
    """What a worker has learned about its connections since its last session.

    Attributes:
        given_up: those on which it no longer looks for a leader. A leader can still call on them.
    """

    def __init__(self) -> None:
        self.given_up: set[Link] = set()
        self._doubted: set[Link] = set()
        self._timeouts = 0  # since the last answer

    def doubt(self, links: Iterable[Link]) -> None:
        self._doubted = set(links)
        self.given_up &= self._doubted  # The others have been closed.

    def answered(self, link: Link) -> None:
        self._doubted.discard(link)
        self.given_up.discard(link)
        self._timeouts = 0

    def timed_out(self, link: Link) -> None:
        if link in self._doubted and link not in self.given_up:
            self._timeouts += 1

    def dial_timeout(self, link: Link, usual: float, lease_left: float) -> float:
        """A connection in doubt gets half of the time that is left, so a new one gets the rest."""
        if link not in self._doubted:
            return usual
        return min(usual, max(lease_left / 2, SUSPECT_AFTER))

    def are_worth_a_try(self, lease_left: float) -> bool:
        needed = SECOND_TRY_NEEDS if self._timeouts else FIRST_TRY_NEEDS
        return self._timeouts < TIMEOUTS_MAX and lease_left >= needed

    def give_up(self) -> None:
        self.given_up |= self._doubted
        self._timeouts = 0
