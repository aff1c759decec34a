"""Serves a few offers at a time when runs are ready for very many.

At midnight, thousands of teams' workers can all take runs. If they got them at once, their replies
would queue for seconds, and they would suspect the leader and dial again. So the offers wait here
instead, in order of arrival, where waiting costs nothing and urgent ones can go ahead. A turn
lasts from a prompt or grant until a worker acknowledges its assignment, and a `Window` limits the
open turns. An offer has one turn, however many workers share it.
"""

from collections.abc import Collection
from itertools import islice
from typing import TYPE_CHECKING

from tocsin_node.leader.dispatch.window import Window

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.ready import Offer, Ticket

OFFERS_PER_PASS = 12  # and as many urgent ones, so neither kind starves
FREQUENT_MS = 300_000
DEFAULT_PRIORITY = 5
TURNS_MAX = 600  # in each window
# Offers with few runs are served this many times as many at once, so that they share a log entry.
SPARSE_FACTOR = 4
# Offers with many runs fill a log entry in few turns. More open turns would only lengthen the
# leader's event loop iterations, which delays urgent runs and the firing of the remaining jobs.
DENSE_TURNS_MAX = 48


class Crowd:
    """Chooses which of the `candidates` one pass of the dispatcher considers.

    Attributes:
        is_active: whether offers wait for their turn. Otherwise each pass considers all.
        urgent: offers that have a run for which `is_urgent` holds.
        answered: offers whose worker answered a prompt in its turn, and would soon rest again.
    """

    def __init__(self, candidates: dict[Offer, None]) -> None:
        self._candidates = candidates
        self.is_active = False
        self.urgent: dict[Offer, None] = {}
        self.answered: dict[Offer, None] = {}
        self._since_ms = 0
        self._is_sparse = True
        self._window: Window[Offer] = Window(TURNS_MAX)
        # Urgent offers bypass that one. They need a limit too, because all offers may be urgent.
        self._urgent_window: Window[Offer] = Window(TURNS_MAX)
        self.has_open_turns = False

    def is_near(self) -> bool:
        """Whether enough offers have runs that their turns must be counted."""
        return len(self._candidates) >= OFFERS_PER_PASS

    def begin_turn(self, offer: Offer, elapsed_ms: int) -> None:
        if offer not in self._window.turns and offer not in self._urgent_window.turns:
            bypasses = offer in self.urgent and self._urgent_window.room() > 0
            window = self._urgent_window if bypasses else self._window
            window.begin(offer, elapsed_ms)
            self.has_open_turns = True

    def heard(self, offer: Offer, elapsed_ms: int) -> None:
        """Records the answer to a prompt."""
        if self.has_open_turns:
            self._window.extend(offer, elapsed_ms)
            self._urgent_window.extend(offer, elapsed_ms)
        self.answered[offer] = None

    def end_turn(self, offer: Offer, elapsed_ms: int) -> None:
        self._window.end(offer, elapsed_ms)
        self._urgent_window.end(offer, elapsed_ms)

    def expire(self, elapsed_ms: int) -> None:
        if self.has_open_turns or self.is_near():
            self._window.expire(elapsed_ms)
            self._urgent_window.expire(elapsed_ms)
            self.has_open_turns = not (self._window.is_empty() and self._urgent_window.is_empty())

    def is_paused(self) -> bool:
        """Whether only the `answered` and `urgent` offers get a turn."""
        return self.is_active and not self._ordinary_room()

    def _ordinary_room(self) -> int:
        return _room(self._window, TURNS_MAX if self._is_sparse else DENSE_TURNS_MAX)

    def has_turns(self) -> bool:
        if not self.is_active:
            return bool(self._candidates)
        if self.answered or (self.urgent and _room(self._urgent_window)):
            return True
        return not self.is_paused()

    def is_urgent(self, ticket: Ticket, previous_due_ms: int) -> bool:
        """Whether a run has a high priority, comes often, or came due after the crowd formed."""
        return (
            ticket.priority > DEFAULT_PRIORITY
            or 0 < ticket.due_time_ms - previous_due_ms <= FREQUENT_MS
            or (self.is_active and ticket.due_time_ms > self._since_ms)
        )

    def next_offers(self, due_runs: int) -> list[Offer]:
        """`due_runs` counts the ready runs and those that are about to be created."""
        if not self.is_active:
            return list(self._candidates)
        self._is_sparse = due_runs <= SPARSE_FACTOR * len(self._candidates)
        turns = OFFERS_PER_PASS * (SPARSE_FACTOR if self._is_sparse else 1)
        offers = dict.fromkeys(islice(self._candidates, min(turns, self._ordinary_room())))
        urgent_turns = min(turns, _room(self._urgent_window))
        for line, most in (self.urgent, urgent_turns), (self.answered, 2 * turns):
            for offer in list(islice(line, most)):
                if offer in self._candidates:
                    offers[offer] = None
                else:
                    del line[offer]
        return list(offers)

    def begins(self, served: Collection[Offer], now_ms: int, *, has_backlog: bool) -> bool:
        """Whether a pass over all offers has served so many that the others must wait."""
        if self.is_active or len(self._candidates) < OFFERS_PER_PASS:
            return False
        served_many = has_backlog and len(served) >= OFFERS_PER_PASS
        self.is_active = served_many or not self._window.room()
        self._since_ms = now_ms
        return self.is_active

    def end_pass(self, served: Collection[Offer]) -> None:
        """Puts the offers that had a turn last."""
        self.is_active &= len(self._candidates) >= OFFERS_PER_PASS
        if not self.is_active:
            self.urgent.clear()
            self.answered.clear()
            return
        for offer in served:
            self.urgent.pop(offer, None)
            self.answered.pop(offer, None)
            if offer in self._candidates:
                self._candidates[offer] = self._candidates.pop(offer)


def _room(window: Window[Offer], turns_max: int = TURNS_MAX) -> int:
    """Counts no room until a whole pass fits, because each pass costs a log entry."""
    room = min(window.room(), turns_max - len(window.turns))
    return room if room >= OFFERS_PER_PASS else 0
