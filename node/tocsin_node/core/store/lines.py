"""Sorts the unfinished runs with `overlap: in_order` into one line for each concurrency key.

A run that has ended stays in its line while it holds its key. A run that cannot follow an edit of
its key yet also has a place in the new key's line. The lines are derived from the runs.
See rules/policies/order.py for their use.

A run's position is its log index and its place in that entry. A restore raises the index so far
that the position exceeds the 64 bits of a stored integer, so records keep it in two fields. The
second is set at every schema, because a state that needs it could not be stored before.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter

from msgspec.structs import replace

from tocsin_node.core.model import Origin, Overlap, Run
from tocsin_node.core.store.counters import key_of
from tocsin_node.core.store.tally import Tally

# A line is stored in lists of up to twice this size, so that a change shifts only a short list.
CHUNK_SIZE = 512
_POSITION_BITS = 20  # far more triggers than a log entry can hold
_STORED_BITS = 64

Place = tuple[int, int, str, str]  # a run's due time, position, name and key
_last = itemgetter(-1)


def place_of(run: Run) -> Place:
    return *rank_of(run), key_of(run)


def rank_of(run: Run) -> tuple[int, int, str]:
    """What sorts a run within any line."""
    origin = run.origin
    position = joined(origin.position, origin.position_high)
    return origin.due_time_ms, position or origin.create_index << _POSITION_BITS, run.name


def position(index: int, count: int) -> int:
    """The position of the `count`th trigger in the log entry with this index."""
    return (index << _POSITION_BITS) + count


def with_position(origin: Origin, position: int) -> Origin:
    low, high = split(position)
    return replace(origin, position=low, position_high=high)


def split(position: int) -> tuple[int, int]:
    """The low and high part of a position, as records store them."""
    high, low = divmod(position, 1 << _STORED_BITS)
    return low, high


def joined(low: int, high: int) -> int:
    return (high << _STORED_BITS) + low


class Lines:
    __slots__ = ("_chunks", "_next_places", "holder_counts", "holders", "places", "shortened")

    def __init__(self) -> None:
        self._chunks: dict[str, list[list[Place]]] = {}  # by key; no line or chunk is empty
        self.places: dict[str, Place] = {}  # by run
        self._next_places: dict[str, Place] = {}  # by run, for `RunProgress.next_key`
        self.holders: dict[str, set[str]] = {}  # by job, the ended runs that hold their keys
        self.holder_counts = Tally()
        self.shortened: dict[str, None] = {}  # the keys whose lines a run left in this log entry

    def __iter__(self) -> Iterator[str]:
        return iter(self._chunks)

    def runs(self, key: str) -> Iterator[str]:
        """The names of a key's runs, earliest first."""
        return map(itemgetter(2), chain.from_iterable(self._chunks.get(key, ())))

    def first(self, key: str) -> str | None:
        chunks = self._chunks.get(key)
        return chunks[0][0][2] if chunks else None

    def count_behind(self, run: str) -> int:
        """How many runs follow a run in its line."""
        place = self.places[run]
        return sum(len(chunk) - bisect_right(chunk, place) for chunk in self._chunks[place[-1]])

    def key(self, run: str) -> str | None:
        """The key of the line that a run is in, if any."""
        place = self.places.get(run)
        return place and place[-1]

    def key_of(self, run: Run) -> str:
        """The concurrency key of any stored run. A line saves the cost of deriving it."""
        place = self.places.get(run.name)
        return place[-1] if place else key_of(run)

    def put(self, run: Run) -> None:
        """Adds, moves or removes a run that is new or has changed."""
        stage = run.stage
        has_left = stage.end_index and not stage.holds_key
        if run.template.overlap is not Overlap.IN_ORDER or has_left:
            self.remove(run.name)
            return
        place = place_of(run)
        if self.places.get(run.name) != place:
            self.remove(run.name)
            self.places[run.name] = place
            self._add(place)
        if stage.next_key or self._next_places:
            self._put_next_place(run, place[-1])
        if stage.holds_key:
            self._add_holder(run)
        elif self.holders:
            self._remove_holder(run.name)

    def _put_next_place(self, run: Run, own_key: str) -> None:
        key = run.stage.next_key
        place = (*rank_of(run), key) if key and key != own_key else None
        if self._next_places.get(run.name) == place:
            return
        if run.name in self._next_places:
            self._drop(self._next_places.pop(run.name))
        if place is not None:
            self._next_places[run.name] = place
            self._add(place)

    def _add_holder(self, run: Run) -> None:
        names = self.holders.setdefault(run.job, set())
        if run.name not in names:
            names.add(run.name)
            self.holder_counts.add(run.job, 1)

    def _remove_holder(self, run: str) -> None:
        job = run.rpartition("/")[0]
        if run not in self.holders.get(job, ()):
            return
        self.holders[job].remove(run)
        self.holder_counts.add(job, -1)
        if not self.holders[job]:
            del self.holders[job]

    def _add(self, place: Place) -> None:
        key = place[-1]
        if (chunks := self._chunks.get(key)) is None:
            self._chunks[key] = [[place]]
            return
        at = min(bisect_left(chunks, place, key=_last), len(chunks) - 1)
        insort(chunk := chunks[at], place)
        if len(chunk) >= 2 * CHUNK_SIZE:
            chunks[at : at + 1] = chunk[:CHUNK_SIZE], chunk[CHUNK_SIZE:]

    def remove(self, run: str) -> None:
        if (place := self.places.pop(run, None)) is None:
            return
        if self.holders:
            self._remove_holder(run)
        if run in self._next_places:
            self._drop(self._next_places.pop(run))
        self._drop(place)

    def _drop(self, place: Place) -> None:
        key = place[-1]
        chunks = self._chunks[key]
        at = bisect_left(chunks, place, key=_last)
        del chunks[at][bisect_left(chunks[at], place)]
        if not chunks[at]:
            del chunks[at]
        if chunks:
            self.shortened[key] = None
        else:
            del self._chunks[key]
