"""Sends rows in the order of their lanes, without locks.

A row is sent only after the cluster has accepted each earlier row that shares a lane with it. Its
request ID makes a repeat harmless, so any number of senders may work at once. A refused row stays,
and holds up only its lanes. The rows of one lane go one at a time, because in a batch the later
ones would pass a refused one.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import NamedTuple, Protocol

from tocsin.client import Client
from tocsin.errors import ApiError
from tocsin.outbox._entries import Entry
from tocsin.outbox._sending import Answer, is_accepted, is_outage, send

log = logging.getLogger("tocsin")

PAGE_ROWS = 250  # the rows that a sender reads at a time
AHEAD_MAX = 100  # the earlier rows of their lanes that it reads with its own
ID_MAX = 2**63 - 1
ERROR_CHARS_MAX = 1_000


class Place(NamedTuple):
    """A row without its request.

    Attributes:
        id: A positive number that rises with each insert.
        order_lane, timer_lane: As in the row's `Entry`.
        is_refused: The row has an error.
    """

    id: int
    order_lane: int | None
    timer_lane: int | None
    is_refused: bool = False


class Store(Protocol):
    """An outbox table. Each call is a transaction of its own, and reads only committed rows."""

    def page(self, after_id: int, limit: int) -> Sequence[Place]:
        """Returns the first rows with a higher ID, by rising ID, from one query."""

    def in_lanes(self, lanes: Collection[int], last_id: int, limit: int) -> Sequence[Place]:
        """Likewise returns the first rows up to an ID that have one of these in either lane."""

    def load(self, ids: Sequence[int]) -> Mapping[int, Entry]:
        """Returns the entries of those rows that still exist, by ID."""

    def settle(self, accepted: Sequence[int], refused: Mapping[int, str]) -> None:
        """Deletes the accepted rows in one statement, and stores the errors of the refused ones."""


@dataclass
class Progress:
    """What a delivery achieved.

    Attributes:
        left: The rows that it has not sent, or that were refused.
        outage: The error that ended it, if the cluster gave no answer.
    """

    accepted_count: int = 0
    left: list[Place] = field(default_factory=list)
    outage: ApiError | None = None


def lanes_of(places: Iterable[Place | Entry]) -> set[int]:
    pairs = ((each.order_lane, each.timer_lane) for each in places)
    return {lane for pair in pairs for lane in pair if lane is not None}


@dataclass(frozen=True)
class Sender:
    """Delivers the rows of one store.

    Attributes:
        within: The seconds allowed for each call.
        deadline: The value of `time.monotonic` after which no call begins.
        answered: Is called with each row's ID, entry and answer, before the row is settled.
    """

    client: Client
    store: Store
    within: float = 10.0
    deadline: float = math.inf
    answered: Callable[[int, Entry, Answer], object] = lambda id, entry, answer: None

    def flush(
        self, own: Sequence[Place], *, enters_backlog: bool = True, retries_refused: bool = False
    ) -> Progress:
        """Sends some committed rows, after the earlier rows of their lanes.

        The result's `left` has only rows from `own`.

        Args:
            own: By rising ID. Rows that no longer exist are done.
            enters_backlog: Send earlier rows even if there are too many to reach these in one call.
            retries_refused: Send those of `own` again that were refused. Others are the relay's.
        """
        total = Progress()
        for page in batched(own, PAGE_ROWS, strict=False):
            if total.outage or time.monotonic() >= self.deadline:
                total.left += page
                continue
            done = self._flush_page(page, enters_backlog, retries_refused)
            total.accepted_count += done.accepted_count
            total.left += done.left
            total.outage = done.outage
        return total

    def _flush_page(
        self, own: Sequence[Place], enters_backlog: bool, retries_refused: bool
    ) -> Progress:
        free = [each for each in own if not lanes_of([each])]
        ordered = [each for each in own if lanes_of([each])]
        lanes, limit = lanes_of(ordered), len(ordered) + AHEAD_MAX
        found = self.store.in_lanes(lanes, ordered[-1].id, limit) if ordered else ()
        unreached = []
        if len(found) == limit:
            found = found if enters_backlog else ()
            unreached = [each for each in ordered if not found or each.id > found[-1].id]

        own_ids = {each.id for each in own}
        places = sorted({each.id: each for each in (*free, *found)}.values())
        skipped = {each.id for each in places if each.is_refused}
        done = self.deliver(
            places,
            held=lanes_of(found) - lanes,  # The earlier rows of those lanes are unknown.
            skipped=skipped - own_ids if retries_refused else skipped,
        )
        done.left = [each for each in done.left if each.id in own_ids] + unreached
        return done

    def deliver(
        self,
        places: Sequence[Place],
        *,
        held: Collection[int],
        skipped: Collection[int],
        rounds_max: int = PAGE_ROWS + AHEAD_MAX,
    ) -> Progress:
        """Sends rows in rounds. Each round has the first remaining row of every lane.

        Args:
            places: By rising ID, with every earlier row of their lanes, unless the lane is held.
            held: The lanes in which nothing may be sent.
            skipped: The IDs of rows that must not be sent, and so hold up their lanes.
        """
        left = {each.id: each for each in places}
        entries: Mapping[int, Entry] | None = None
        accepted: list[int] = []
        refused: dict[int, str] = {}
        outage = None
        try:
            for _ in range(rounds_max):
                ready = _first_in_lanes(left.values(), held, {*skipped, *refused})
                if not ready or outage or time.monotonic() >= self.deadline:
                    break
                if entries is None:
                    entries = self._load(places)
                for id in ready - entries.keys():  # Another sender has deleted it.
                    del left[id]
                for id, answer in self._send(sorted(ready & entries.keys()), entries):
                    if not isinstance(answer, ApiError) or is_accepted(answer):
                        accepted.append(left.pop(id).id)
                    elif is_outage(answer):
                        outage = answer
                    else:
                        refused[id] = _error_text(answer)
        finally:
            if accepted or refused:
                self.store.settle(accepted, refused)
        _log_refusals({id: error for id, error in refused.items() if not left[id].is_refused})
        left |= {id: left[id]._replace(is_refused=True) for id in refused}
        return Progress(len(accepted), list(left.values()), outage)

    def _load(self, places: Sequence[Place]) -> dict[int, Entry]:
        found = self.store.load([each.id for each in places])
        # SQLite gives the ID of a row that was rolled back to another, which may have other lanes.
        return {
            each.id: found[each.id]
            for each in places
            if each.id in found and lanes_of([found[each.id]]) == lanes_of([each])
        }

    def _send(self, ids: Sequence[int], entries: Mapping[int, Entry]) -> list[tuple[int, Answer]]:
        if not ids:
            return []
        answers = send(self.client, [entries[id] for id in ids], self.within)
        pairs = list(zip(ids, answers, strict=True))
        for id, answer in pairs:
            self.answered(id, entries[id], answer)
        return pairs


def _first_in_lanes(
    places: Iterable[Place], held: Collection[int], skipped: Collection[int]
) -> set[int]:
    """The IDs of the rows that nothing holds up."""
    ready = set()
    taken: set[int | None] = set(held)
    for place in places:
        is_first = place.order_lane not in taken and place.timer_lane not in taken
        if is_first and place.id not in skipped:
            ready.add(place.id)
        taken.update((place.order_lane, place.timer_lane))
        taken.discard(None)
    return ready


def _error_text(error: ApiError) -> str:
    return f"{error.reason or type(error).__name__}: {error}"[:ERROR_CHARS_MAX]


def _log_refusals(errors: Mapping[int, str]) -> None:
    if errors:
        first = min(errors)
        more = f" and {len(errors) - 1} more" if len(errors) > 1 else ""
        log.error(
            "the cluster refused outbox row %d%s, which will be retried: %s",
            first,
            more,
            errors[first],
        )
