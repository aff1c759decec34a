"""Serves a few offers at a time when runs are ready for very many.

At midnight, thousands of teams' workers can all take runs. If they got them at once, their replies
would queue for seconds, and they would suspect the leader and dial again. So the offers wait here
instead, in order of arrival, where waiting costs nothing and urgent ones can go ahead. The turns
pause while many prompts are unanswered, so they go only as fast as the replies are handled.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tocsin_node.leader.dispatch.ready import Offer, Ticket

OFFERS_PER_PASS = 12  # and as many urgent ones, so neither kind starves
FREQUENT_MS = 300_000
DEFAULT_PRIORITY = 5
UNANSWERED_MAX = 32  # offers
ANSWER_MS = 500  # for which a prompt counts, so that dead workers delay others only briefly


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
        self._prompted_ms: dict[Offer, int] = {}  # oldest first

    def prompted(self, offer: Offer, elapsed_ms: int) -> None:
        self._prompted_ms.setdefault(offer, elapsed_ms)

    def heard(self, offer: Offer) -> None:
        self._prompted_ms.pop(offer, None)
        self.answered[offer] = None

    def expire(self, elapsed_ms: int) -> None:
        times = self._prompted_ms
        while times and times[oldest := next(iter(times))] <= elapsed_ms - ANSWER_MS:
            del times[oldest]

    def is_paused(self) -> bool:
        """Whether only the `answered` offers get a turn."""
        return self.is_active and len(self._prompted_ms) >= UNANSWERED_MAX

    def has_turns(self) -> bool:
        return bool(self.answered if self.is_paused() else self._candidates)

    def is_urgent(self, ticket: Ticket, previous_due_ms: int) -> bool:
        """Whether a run has a high priority, comes often, or came due after the crowd formed."""
        return (
            ticket.priority > DEFAULT_PRIORITY
            or 0 < ticket.due_time_ms - previous_due_ms <= FREQUENT_MS
            or (self.is_active and ticket.due_time_ms > self._since_ms)
        )

    def next_offers(self) -> list[Offer]:
        if not self.is_active:
            return list(self._candidates)
        turns = 0 if self.is_paused() else OFFERS_PER_PASS
        offers = dict.fromkeys(islice(self._candidates, turns))
        for line, most in (self.urgent, turns), (self.answered, 2 * OFFERS_PER_PASS):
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
        self.is_active = served_many or len(self._prompted_ms) >= UNANSWERED_MAX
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
