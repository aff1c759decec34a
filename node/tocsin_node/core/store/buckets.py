"""Groups of runs by log index, in rising order even when a moved namespace adds older ones."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import TypeVar

CHUNK_KEYS = 512  # adding or removing a key moves at most twice this many references

_V = TypeVar("_V")
_last = itemgetter(-1)


class Buckets(dict[int, dict[str, _V]]):
    """Add and remove keys only with `open` and `close`. The dict's own order means nothing."""

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[list[int]] = []  # the sorted keys; no chunk is empty

    def open(self, key: int) -> dict[str, _V]:
        """The bucket of a key, which is created if it is missing."""
        bucket = self.get(key)
        if bucket is None:
            bucket = self[key] = {}
            chunks = self._chunks
            if chunks and key < chunks[-1][-1]:
                at = bisect_left(chunks, key, key=_last)
                insort(chunk := chunks[at], key)
                if len(chunk) >= 2 * CHUNK_KEYS:
                    chunks[at : at + 1] = chunk[:CHUNK_KEYS], chunk[CHUNK_KEYS:]
            elif chunks and len(chunks[-1]) < CHUNK_KEYS:
                chunks[-1].append(key)
            else:
                chunks.append([key])
        return bucket

    def close(self, key: int) -> dict[str, _V]:
        """Removes and returns a bucket."""
        bucket = self.pop(key)
        at = bisect_left(self._chunks, key, key=_last)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, key)]
        if not chunk:
            del self._chunks[at]
        return bucket

    def first(self) -> int:
        """The lowest key. There must be one."""
        return self._chunks[0][0]

    def first_from(self, key: int) -> int | None:
        """The lowest key that is at least this one."""
        at = bisect_left(self._chunks, key, key=_last)
        if at == len(self._chunks):
            return None
        return self._chunks[at][bisect_left(self._chunks[at], key)]

    def in_order(self) -> Iterator[dict[str, _V]]:
        return map(self.__getitem__, chain.from_iterable(self._chunks))
