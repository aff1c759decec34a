"""Stores access log events in order, and evicts the oldest overall or of one namespace."""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import chain, islice
from operator import attrgetter

from tocsin_node.core.access import AccessEvent
from tocsin_node.core.store.ranking import Holder, Ranking

# Events are stored in lists of this size, so that removing one shifts only a short list.
CHUNK_EVENTS = 512

_sequence = attrgetter("sequence")


class _Owner(Holder):
    __slots__ = ("events",)

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.events: deque[AccessEvent] = deque()  # oldest first

    @property
    def held(self) -> int:
        return len(self.events)


class EventLog:
    """Events in rising order of sequence."""

    def __init__(self) -> None:
        self.count = 0
        self.owners: Ranking[_Owner] = Ranking()
        self._chunks: list[list[AccessEvent]] = []  # none is empty

    def __iter__(self) -> Iterator[AccessEvent]:
        return chain.from_iterable(self._chunks)

    def after(self, sequence: int) -> Iterator[AccessEvent]:
        """The events whose sequence number is above `sequence`, oldest first."""
        start = bisect_right(self._chunks, sequence, key=_last_sequence)
        for chunk in islice(self._chunks, start, None):
            yield from chunk[bisect_right(chunk, sequence, key=_sequence) :]

    def before(self, sequence: int) -> Iterator[AccessEvent]:
        """The events whose sequence number is below `sequence`, newest first."""
        end = bisect_left(self._chunks, sequence, key=_last_sequence)
        for chunk in reversed(self._chunks[: end + 1]):
            yield from reversed(chunk[: bisect_left(chunk, sequence, key=_sequence)])

    def append(self, event: AccessEvent) -> None:
        if not self._chunks or len(self._chunks[-1]) >= CHUNK_EVENTS:
            self._chunks.append([])
        self._chunks[-1].append(event)
        self.count += 1
        name = _owner_of(event)
        owner = self.owners.get(name) or self.owners.setdefault(name, _Owner(name))
        owner.events.append(event)
        if len(owner.events) > owner.rank:
            self.owners.grew(owner)

    def evict_oldest(self) -> AccessEvent:
        return self._evict(self.owners[_owner_of(self._chunks[0][0])])

    def evict_from_largest(self) -> AccessEvent:
        return self._evict(self.owners.largest())

    def _evict(self, owner: _Owner) -> AccessEvent:
        event = owner.events.popleft()
        if not owner.events:
            self.owners.remove(owner.name)
        at = bisect_left(self._chunks, event.sequence, key=_last_sequence)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, event.sequence, key=_sequence)]
        if not chunk:
            del self._chunks[at]
        self.count -= 1
        return event


def _last_sequence(chunk: list[AccessEvent]) -> int:
    return chunk[-1].sequence


def _owner_of(event: AccessEvent) -> str:
    """The namespace of the event's target, or "" for a target such as a queue."""
    namespace, slash, _ = event.target.partition("/")
    return namespace if slash and not event.administrative else ""
