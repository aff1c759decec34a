"""A sorted list of integers that stays fast with a million of them."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter

# Values are stored in lists of up to twice this size, so that a change shifts only a short list.
CHUNK_SIZE = 512

_last = itemgetter(-1)


class SortedInts:
    """A sorted list that allows duplicates.

    Only `add` and `remove` change it, so a read on one replica cannot affect a later rule.
    """

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[list[int]] = []  # none is empty

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._chunks)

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

    def first(self) -> int:
        """The lowest value. There must be one."""
        return self._chunks[0][0]

    def first_from(self, value: int) -> int | None:
        """The lowest stored value that is at least `value`; None if there is none."""
        at = bisect_left(self._chunks, value, key=_last)
        if at == len(self._chunks):
            return None
        return self._chunks[at][bisect_left(self._chunks[at], value)]

    def count_above(self, value: int) -> int:
        above = self._chunks[bisect_right(self._chunks, value, key=_last) :]
        return sum(map(len, above)) - bisect_right(above[0], value) if above else 0
