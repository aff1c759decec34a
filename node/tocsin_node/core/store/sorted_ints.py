"""Sorted lists of integers that stay fast with a million of them."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter

# Values are stored in lists of up to twice this size, so that a change shifts only a short list.
CHUNK_SIZE = 512

_last = itemgetter(-1)


class _Chunked:
    """A sorted list that allows duplicates.

    Only `add` and `remove` change it, so a read on one replica cannot affect a later rule.
    """

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[list[int]] = []  # none is empty

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._chunks)

    def first(self) -> int:
        """The lowest value. There must be one."""
        return self._chunks[0][0]

    def last(self) -> int:
        """The highest value. There must be one."""
        return self._chunks[-1][-1]

    def first_from(self, value: int) -> int | None:
        """The lowest stored value that is at least `value`; None if there is none."""
        at = bisect_left(self._chunks, value, key=_last)
        if at == len(self._chunks):
            return None
        return self._chunks[at][bisect_left(self._chunks[at], value)]

    def count_above(self, value: int) -> int:
        above = self._chunks[bisect_right(self._chunks, value, key=_last) :]
        return sum(map(len, above)) - bisect_right(above[0], value) if above else 0


class SortedInts(_Chunked):
    __slots__ = ()

    def add(self, value: int) -> None:
        chunks = self._chunks
        if chunks and value < chunks[-1][-1]:
            at = bisect_left(chunks, value, key=_last)
            insort(chunk := chunks[at], value)
            if len(chunk) >= 2 * CHUNK_SIZE:
                chunks[at : at + 1] = chunk[:CHUNK_SIZE], chunk[CHUNK_SIZE:]
        elif chunks and len(chunks[-1]) < CHUNK_SIZE:
            chunks[-1].append(value)
        else:
            chunks.append([value])

    def remove(self, value: int) -> None:
        """Removes one copy of a value, which must be present."""
        at = bisect_left(self._chunks, value, key=_last)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, value)]
        if not chunk:
            del self._chunks[at]


class NamedInts(_Chunked):
    """Integers that each have a name, sorted by both.

    The names are in parallel lists, which take an eighth of the memory that pairs would.
    """

    __slots__ = ("_lasts", "_names")

    def __init__(self) -> None:
        super().__init__()
        self._names: list[list[str]] = []
        self._lasts: list[tuple[int, str]] = []  # of each chunk

    def add(self, value: int, name: str) -> None:
        item, lasts = (value, name), self._lasts
        if not lasts:
            self._chunks, self._names, self._lasts = [[value]], [[name]], [item]
            return
        if item > lasts[-1]:
            at, place, lasts[-1] = len(lasts) - 1, len(self._chunks[-1]), item
        else:
            place = self._place_after(at := bisect_left(lasts, item), value, name)
        chunk, names = self._chunks[at], self._names[at]
        chunk.insert(place, value)
        names.insert(place, name)
        if len(chunk) >= 2 * CHUNK_SIZE:
            self._chunks[at : at + 1] = chunk[:CHUNK_SIZE], chunk[CHUNK_SIZE:]
            self._names[at : at + 1] = names[:CHUNK_SIZE], names[CHUNK_SIZE:]
            lasts.insert(at, (self._chunks[at][-1], self._names[at][-1]))

    def remove(self, value: int, name: str) -> None:
        """Removes an item, which must be present."""
        at = bisect_left(self._lasts, (value, name))
        chunk, names = self._chunks[at], self._names[at]
        place = self._place_after(at, value, name) - 1
        del chunk[place], names[place]
        if chunk:
            self._lasts[at] = chunk[-1], names[-1]
        else:
            del self._chunks[at], self._names[at], self._lasts[at]

    def after(self, item: tuple[int, str]) -> tuple[int, str] | None:
        """The lowest item above this one, which need not be present; None if there is none."""
        at = bisect_right(self._lasts, item)
        if at == len(self._lasts):
            return None
        place = self._place_after(at, *item)
        return self._chunks[at][place], self._names[at][place]

    def _place_after(self, at: int, value: int, name: str) -> int:
        start = bisect_left(chunk := self._chunks[at], value)
        return bisect_right(self._names[at], name, start, bisect_right(chunk, value, start))
